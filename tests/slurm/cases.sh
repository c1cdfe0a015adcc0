# The cases of `./dev suite slurm`. Each runs as ana in an empty directory, and must print the same on Slurm and rmctl.
# Standard error is compared only where a case redirects it.
export LC_ALL=C

# try COMMAND...: prints a command, its output and its exit code.
try() { echo "\$ $*"; "$@"; echo "exit $?"; }
# script: writes standard input to job.sh, after a shebang line.
script() { { echo '#!/bin/bash'; cat; } >job.sh; }
# submit ARGUMENT...: submits a job, and sets $id.
submit() { id=$(sbatch --parsable "$@") || { echo "sbatch: exit $?"; exit; }; }
await() { until eval "$1"; do sleep 1; done; }
states() { sacct -X -n -P -j "$1" -o JobID,State,ExitCode; }
# finish [ID]: waits until a job has ended, and prints its state. Slurm records an array's tasks late, so $tasks says
# how many to wait for.
finish() {
    local job=${1:-$id} rows
    await '[ -z "$(squeue -h -j "$job" -o %i)" ]'
    await 'rows=$(states "$job") && [[ $rows && ! $rows =~ PENDING|RUNNING|REQUEUED && $(wc -l <<<"$rows") -ge ${tasks:-1} ]]'
    sort <<<"$rows"
}
# outputs: prints every file that the jobs wrote.
outputs() { find . -type f ! -name '*.sh' ! -name '.*' | sort | while read -r file; do echo "> $file"; show "$file"; done; }
show() { sed -E "s|$HOME|~|g" "$1"; }
run() { submit "$@"; finish; outputs; }
# variables PREFIX: in a job, prints Slurm's variables.
variables() { env | grep -E '^(SLURM|CUDA_VISIBLE|PET_)' | sort | sed "s/^/$1/"; }
export -f variables

### time-limit
script <<'END'
#SBATCH -t 1
#SBATCH --signal=B:USR1@50
trap 'echo warned' USR1
trap 'echo terminated; exit 0' TERM
while :; do sleep 1 & wait; done
END
run job.sh

### warning-to-steps
script <<'END'
#SBATCH -t 1
#SBATCH --signal=USR2@50
trap 'echo the script was warned' USR2
srun bash -c 'trap "echo the step was warned; exit 0" USR2; while :; do sleep 1 & wait; done'
echo "srun: $?"
END
run job.sh

### wrap
try sbatch -w n1 --wrap 'id -un; pwd; echo "$SLURM_JOB_NAME"; echo error >&2' | tee .submitted
finish "$(awk '/^Submitted/ { print $4 }' .submitted)"
outputs

### plain
script <<'END'
variables
END
run -w n1 job.sh

### arguments
script <<'END'
printf '[%s]\n' "$@"
read -r line; echo "stdin: $?"
umask
END
umask 027
run job.sh -o 'two words' '' '$HOME' --time=1
stat -c %a slurm-*.out

### standard-input
printf '#!/bin/sh\n#SBATCH -o out\necho piped\n' >job.sh
run <job.sh

### interpreter
printf '#!/usr/bin/env -S awk -f\n#SBATCH -o out\nBEGIN { print "awk" }\n' >job.sh
run job.sh

### resources
script <<'END'
#SBATCH --job-name=train
#SBATCH --cpus-per-task=2
#SBATCH --ntasks=1
#SBATCH --nodes=1
#SBATCH --mem=1G
#SBATCH --time=1-02:03
variables
squeue -h -j "$SLURM_JOB_ID" -o '%j %D %T'
scontrol show job "$SLURM_JOB_ID" | grep -o 'TimeLimit=[^ ]*'
END
run -w n1 job.sh

### tasks
script <<'END'
#SBATCH -n 2
#SBATCH --mem-per-cpu=200
variables
srun bash -c 'variables "$SLURM_PROCID " >task$SLURM_PROCID'
END
run -w n1 job.sh

### gpus-alone
script <<'END'
variables | grep -E 'GPU|CUDA|TASKS|CPUS|MEM'
srun bash -c 'variables "$SLURM_PROCID " | grep CUDA' | sort
END
for options in --gres=gpu:1 --gpus=2 --gpus-per-node=1 '-n2 --gpus-per-task=1' '-G1 --cpus-per-gpu=2 --mem-per-gpu=300' '-G1 --ntasks-per-gpu=2'; do
    echo "$options"
    submit -w n1 -o out $options job.sh
    finish
    outputs
done

### two-nodes-alone
script <<'END'
#SBATCH -N2
#SBATCH --ntasks-per-node=2
variables
scontrol show hostnames
srun bash -c 'echo $SLURM_PROCID $SLURM_LOCALID $SLURM_NODEID $SLURMD_NODENAME' | sort
srun bash -c '[ $SLURM_PROCID != 3 ] || variables "3 "'
srun bash -c 'exit $SLURM_PROCID' 2>/dev/null
END
run job.sh

### steps-alone
script <<'END'
#SBATCH -N2 -n4
#SBATCH --ntasks-per-node=2
for options in -n1 '-n2 -N2' '-N1 -n2' '-N1 -n1 -w n2' --ntasks-per-node=1 '-n3' '-n5' '-N3' '-u --cpu-bind=none -n2'; do
    echo "srun $options"
    srun $options bash -c 'echo $SLURM_PROCID/$SLURM_NTASKS $SLURMD_NODENAME $SLURM_NNODES $SLURM_STEP_NODELIST' 2>/dev/null | sort
    echo "exit ${PIPESTATUS[0]}"
done
echo input | srun cat
srun -n2 -N2 -o 'step-%j-%t-%N.out' -e 'step-%n.err' bash -c 'echo out; echo err >&2'
srun -n1 -N1 missing-program 2>/dev/null; echo "missing: $?"
srun -n1 -N1 bash -c 'kill -9 $$' 2>/dev/null; echo "killed: $?"
mkdir inner; cd inner; LATE=yes srun -n1 -N1 bash -c 'echo "$PWD $LATE"'
END
run job.sh

### uneven-tasks-alone
script <<'END'
variables | grep -E 'TASKS|NNODES|CPUS'
srun bash -c 'echo $SLURM_PROCID $SLURMD_NODENAME' | sort
END
for options in -N2 '-N2 -n3' '-n4 --ntasks-per-node=2'; do
    echo "$options"
    run -o out $options job.sh
done

### array
script <<'END'
#SBATCH --array=1-5:2%1
variables | grep ARRAY
echo "$SLURM_JOB_ID" >>.ids
END
tasks=3 run job.sh
sort -u .ids | wc -l

### array-list
tasks=4 run --array=0,7,9-10 -o '%A-%3a-%x.out' -J list --wrap 'env | grep ^SLURM_ARRAY | sort; exit $((SLURM_ARRAY_TASK_ID == 7))'

### array-queue-alone
submit --array=0-9%2 -w n1 -J sweep --wrap 'touch .$SLURM_ARRAY_TASK_ID; exec sleep 200'
await '[ -e .0 -a -e .1 ] && [ "$(states $id | grep -c RUNNING)" = 2 ]'
try squeue -j "$id" | sort
try squeue -h -j "${id}_1" -o '%i %t'
try squeue -h -j "${id}_5" -o '%i %t'
try sacct -X -o JobID,State,NodeList --parsable2 -j "$id"
try scancel "${id}_0"
await '[ -e .2 ]'
try scancel "${id}_[4-5]"
try squeue -h -j "$id" -t PD -o %i
try scancel "$id"
await '[ -z "$(squeue -h -j $id -o %i)" ]'
ls -A | grep -v slurm-

### output-patterns
script <<'END'
#SBATCH -J name
#SBATCH -o %x-%u-%j-%J-%N-%n-%t-%A-%a-%6j-%%.out
#SBATCH -e %x.err
echo out; echo err >&2
END
run -w n1 job.sh

### open-mode
echo old >kept; echo old >replaced
submit -o kept --open-mode=append --wrap 'echo new'; finish
submit -o replaced --wrap 'echo new'; finish
submit -o same -e same --wrap 'echo out; echo err >&2; echo out'; finish
submit -o /dev/null --wrap 'echo lost'; finish
outputs

### missing-output-directory
run -o logs/out --wrap 'echo ran >ran'

### chdir
mkdir inner
submit -D inner -o out --wrap 'pwd; echo "$SLURM_SUBMIT_DIR"'; finish
outputs

### export
export A=1 B='two
lines $HOME'
greet() { echo function; }
export -f greet
script <<'END'
echo "A=${A-unset} B=${B-unset} C=${C-unset} HOME=${HOME-unset} ${SLURM_EXPORT_ENV-unset}"
greet 2>/dev/null
exit 0
END
for value in ALL NONE A C=3 ALL,C=3 ALL,A=2 A,C=x=y; do
    echo "--export=$value"
    run -o out --export=$value job.sh
done

### option-variables
printf '#!/bin/sh\n#SBATCH -J script -o out\necho "$SLURM_JOB_NAME"\n' >job.sh
SBATCH_JOB_NAME=variable run job.sh
SBATCH_JOB_NAME=variable run -J flag job.sh

### nested
script <<'END'
#SBATCH -J outer -c2 -o outer
sbatch --parsable -o inner --wrap 'echo $SLURM_JOB_NAME $SLURM_JOB_ID $SLURM_CPUS_ON_NODE' >.inner
END
submit job.sh; finish
finish "$(cat .inner)"
outputs

### failures
run -o out --wrap 'exit 3'
run -o out --wrap 'kill -9 $$'
printf '#!/missing/shell\ntrue\n' >job.sh
submit job.sh; finish

### dependencies
submit -o /dev/null --wrap 'until [ -e .go ]; do sleep 0.2; done; exit 1'; bad=$id
submit -o /dev/null --wrap true; good=$id
submit -o any -d afterany:$bad --wrap 'echo ran'; any=$id
submit -o ok --dependency=afterok:$bad:$good --wrap 'echo ran'; ok=$id
submit -o both --dependency afterok:$good,afterany:$bad --wrap 'echo ran'; both=$id
await '[ "$(squeue -h -j $ok -o %R)" != "(None)" ]'
try squeue -h -j $ok -o '%i %t %T %M %D %R'
touch .go
for job in $bad $good $any $ok $both; do finish $job; done
submit -o late -d afterok:$good --wrap 'echo ran'; finish
outputs

### cancel
script <<'END'
trap 'echo terminated; exit 0' TERM
touch .started
while :; do sleep 1 & wait; done
END
submit -w n1 job.sh; first=$id
submit -d afterok:$first job.sh
await '[ -e .started ]'
try scancel $id; finish
try scancel $first; finish $first
try scancel $first
try squeue -j $first
try squeue -h -j $first -t all -o '%i %t %T'
outputs

### signals
script <<'END'
trap 'echo script: USR1' USR1
srun bash -c 'trap "echo step: USR1" USR1; trap "exit 0" USR2; touch .started; while :; do sleep 1 & wait; done' &
until wait $!; do :; done
END
submit -o out job.sh
await '[ -e .started ]'
try scancel --signal=USR1 $id; await 'grep -q step out'
try scancel -b -s USR1 $id; await 'grep -q script out'
try scancel $id --signal USR2
finish; outputs

### requeue
script <<'END'
#SBATCH --requeue --open-mode=append -o out
echo "$SLURM_JOB_ID ${SLURM_RESTART_COUNT-unset}"
[ "$SLURM_RESTART_COUNT" ] || { exec 2>/dev/null >/dev/null; scontrol requeue "$SLURM_JOB_ID"; sleep 200; }
END
submit -e /dev/null job.sh
await 'grep -qs " 1$" out'
finish; outputs

### syntax
check() { echo "$1"; printf "#!/bin/sh\n$1\necho \"[\$SLURM_JOB_NAME]\"\n" >job.sh; (submit -o out job.sh; finish >/dev/null; show out); }
check '#SBATCH\t--job-name\ttabs'
check '#SBATCH --job-name=comment # --time=x'
check '#SBATCH --job-name=hash#tail'
check '#SBATCH --job-name "two # words"'
check "#SBATCH -J 'single quotes'"
check '#SBATCH --job=prefix -t5'
check '#SBATCH -Jfirst\n\n# comment\n#SBATCH -J second'
check '#SBATCH -J $USER'
check '#SBATCH--job-name=joined'
check '#SBATCH'
check '  #SBATCH -J indented'
check '# SBATCH -J spaced\n##SBATCH -J doubled\n#sbatch -J lower'
check 'true\n#SBATCH -J late'
check '#SBATCH -J spaces = around'
check '#SBATCH --job-name = around'
check '#SBATCH --mail-type=END --mail-user=ana@example.org --account=physics -J ignored'

### time-formats
submit -o /dev/null --wrap 'exec sleep 200'; gate=$id
for limit in 5 2:30 1:02:00 2-3 2-3:04 1-00:00:00 0 UNLIMITED; do
    submit -d afterok:$gate -t $limit --wrap true
    echo "$limit $(scontrol show job $id | grep -o 'TimeLimit=[^ ]*')"
done
scancel $gate

### refusals
printf '#!/bin/sh\r\n#SBATCH -J dos\r\ntrue\r\n' >crlf.sh
printf 'true\n' >bare.sh
: >empty.sh
for arguments in crlf.sh bare.sh empty.sh missing.sh '--wrap true bare.sh'; do try sbatch $arguments; done
for option in --nonsense --n=1 '-p nowhere' --time=soon --mem=lots '-c 0' '-c 999' -N9 --mem=9T --gres=gpu:9 --array=5-1 --array=x \
    '-d afterok:999999' '-d sometime:1' --signal=NOPE@5 '--mem=1G --mem-per-cpu=1G' '-w n9' '-C nothing' --open-mode=x; do
    try sbatch -o /dev/null $option --wrap true
done
try scancel
try scancel x
try scancel 999999
try squeue -j 999999
try scontrol show job 999999
try scontrol requeue 999999
try sacct -j 999999
try sacct stray
try srun

### hostnames
try scontrol show hostnames 'n[1-3,07-08],gpu[1-2],solo'
try scontrol show hostname n1,n2
try scontrol show hostnames

### listings-alone
try sinfo
try sinfo -o %P
submit -J a-long-job-name -t 10 -w n1 --comment note --wrap 'touch .started; exec sleep 200'; first=$id
submit -J waiting -d afterany:$first --wrap true
await '[ -e .started ] && [[ $(states $first) =~ RUNNING && $(states $id) && $(squeue -h -j $id -o %R) != "(None)" ]]'
try squeue
try squeue -u ana -p "$(sinfo -h -o %P | tr -d '*')" -t R -n a-long-job-name
try squeue -u ben
try squeue -o '%i|%j|%u|%P|%t|%T|%M|%D|%R'
try squeue -o '%.6i %.4j %8u|%.10T'
try sinfo
try scontrol update JobId=$first TimeLimit=5
scontrol show job $first | grep -owE '(JobId|JobName|JobState|Reason|ExitCode|TimeLimit|Partition|NumNodes|NodeList)=\S*' | sort
try scancel $first
finish $first; finish
try sacct -X -j $first,$id
try sacct -o JobID,State,NodeList --parsable2 -j $first -j $id
try sacct -X --parsable2 --clusters all --noheader --format=JobIdRaw,State --starttime "$(date -d '1 hour ago' +%FT%H:00:00)" --endtime now --name waiting

### srun-outside
try srun bash -c 'id -un; exit 4'
