# The options of sbatch.
# where OPTION...: runs a job, and prints its nodes.
where() { echo "$*"; rm -f .out; sbatch -Q --wait -o .out "$@" --wrap 'scontrol show hostnames | sort | xargs'; cat .out; }
reason() { await '[ "$(squeue -h -j $id -o %R)" != "(None)" ]'; squeue -h -j "$id" -o '%t %R'; }

### wait
for command in true 'exit 3' 'kill -9 $$'; do try sbatch --wait -o /dev/null --wrap "$command"; done
try sbatch -W --parsable --array=0-2 -o /dev/null --wrap 'exit $((SLURM_ARRAY_TASK_ID == 1 ? 5 : SLURM_ARRAY_TASK_ID))'
try sbatch -W -Q -o out --wrap 'sleep 1; echo done'
outputs

### node-lists-alone
where --exclude=n1
where -x 'n[2-2]'
where -w 'n[1-2]'
printf 'n2\nn2\n' >.nodes
where --nodefile=.nodes
where -w ./.nodes
where -x ./.nodes
for options in '-x n[1-2]' '-x n1 -N2' '-w n1 -x n1' '-w n1,n9'; do try sbatch -o /dev/null $options --wrap true; done
sbatch -Q -W -x n1 --array=1-3 -o 'task-%a' --wrap 'echo $SLURMD_NODENAME'
outputs

### hold
submit --hold -o out --wrap 'echo ran'
reason; outputs
try scontrol release $id
finish; outputs
submit -H -o never --wrap 'echo ran'
reason
try scancel $id
finish

### hold-several-alone
submit -H -N2 -o gang --wrap 'echo ran'; reason
try scontrol release $id; finish
submit -H --array=1-2 -o 'task-%a' --wrap 'echo ran'; reason
try scontrol release $id; tasks=2 finish
outputs

### begin
submitted=$(date +%s)
submit --begin=now+8 -o .out --wrap 'date +%s'
reason; finish
echo "waited: $(($(cat .out) - submitted >= 8))"
for time in tomorrow midnight now+1hour now+2days 2099-01-20T12:34; do submit -b $time --wrap true; reason; scancel $id; done
run --begin=2020-01-01 -o out --wrap 'echo ran'
try sbatch --begin=soon --wrap true

### singleton
script <<'END'
#SBATCH -J chain --dependency=singleton -o log --open-mode=append
echo "start $1"; until [ -e .go ]; do sleep 0.2; done; sleep 1; echo "end $1"; exit 1
END
for link in 1 2 3; do submit job.sh $link; done
reason
try sbatch -Q -W -J other -d singleton -o /dev/null --wrap true
touch .go; finish
run -d $id job.sh 4

### test-only-alone
sbatch --test-only -w n1 --begin=2099-01-20T12:34 --wrap true 2>&1 | grep -o '2099-01-20'
sbatch --test-only -w n1 -c2 --wrap 'touch ran' 2>&1 | sed -E 's/Job [0-9]+/Job N/'
try sbatch --test-only --gres=gpu:9 --wrap true
for options in --hold --begin=tomorrow --array=1-9 -N2; do try sbatch --test-only $options --wrap true; done
try squeue -h

### harmless-options
script <<'END'
#SBATCH --account=physics --mail-type=END --get-user-env=L --hint=nomultithread --kill-on-invalid-dep=yes
#SBATCH --tasks-per-node=1 --distribution=block:block --tmp=0 --time=5 --time-min=2 --mincpus=2 --ignore-pbs
#SBATCH -o out
echo "$SLURM_NTASKS_PER_NODE $SLURM_CPUS_ON_NODE"
END
id=$(sbatch job.sh 2>&1 | awk '{print $NF}')
finish; outputs
sbatch --version | grep -cE '^slurm\S* [0-9]+\.[0-9]+\.[0-9]+$'

### array-brackets
tasks=3 run '--array=[0-2]%2' -o 'task-%a' --wrap 'echo $SLURM_ARRAY_TASK_COUNT'

### batchspawner
export JUPYTERHUB_API_TOKEN=token OTHER=1
id=$(sbatch --parsable <<END
#!/bin/bash
#SBATCH --output=$PWD/jupyterhub_slurmspawner_%j.log
#SBATCH --job-name=spawner-jupyterhub
#SBATCH --chdir=$PWD
#SBATCH --export=PATH,JUPYTERHUB_API_TOKEN
#SBATCH --get-user-env=L
#SBATCH --time=00:10:00
#SBATCH --mem=200
#SBATCH --cpus-per-task=1
set -euo pipefail
srun printenv JUPYTERHUB_API_TOKEN
echo "\${OTHER-unset}"
END
)
finish; outputs
