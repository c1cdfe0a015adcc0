# Receives SRT on the floating address $1, and serves it as HLS on $2:$3. The web server runs even without any input,
# so that the standby is ready. Segment numbers start from the current time, so that they keep rising after a switch.
mkdir -p hls
rm -f hls/*
printf '#EXTM3U\n#EXT-X-TARGETDURATION:1\n' > hls/live.m3u8
while true; do
    ffmpeg -nostdin -loglevel warning -analyzeduration 300000 -i "srt://$1:9000?mode=listener" -c copy \
        -hls_time 1 -hls_start_number_source epoch -hls_flags delete_segments+discont_start+omit_endlist hls/live.m3u8
    sleep 0.1
done &
exec python3 -m http.server --directory hls --bind "$2" "$3" 2>/dev/null
