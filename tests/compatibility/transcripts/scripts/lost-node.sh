# Loses the node of a one-off command, with the default timeouts.

## Deploy
rmctl node token far >token

## Apply again
rmctl get nodes -o name

## Lose the node
rmctl agent --node far --token "$(cat token)" --capacity 1 --no-gpus --engine none >/dev/null &
retry rmctl wait node/far >/dev/null
rmctl run --detach --name fit --node far --cpu 0.1 -- tail --pid $$ -f /dev/null
rmctl wait bundle/fit >/dev/null
kill $!
rmctl wait node/far '--for=jsonpath={.status.phase}=lost' --timeout 3m >/dev/null
rmctl wait bundle/fit --for=completed --timeout 10s >/dev/null
