#!/bin/sh
# Counts requests in a volume. A request whose query string is the token starts over.
if [ "$QUERY_STRING" = "$RESET_TOKEN" ]; then : >/data/visits; fi
echo >>/data/visits
printf 'Content-Type: text/plain\r\n\r\nvisit %s\n' "$(wc -l </data/visits)"
