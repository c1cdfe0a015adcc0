# Sourced while the network is reachable. Installs the DBOS that 0.7.0 was released with into the directory $DBOS.

DBOS=$(mktemp -d)
export DBOS
"$(dirname "$0")/../../.venv/bin/python" -m pip install --quiet --no-deps --target "$DBOS" dbos==3.4.0 croniter==7.0.0 || exit
