# Steps, shells and allocations. The nodes have two CPUs and two GPUs each.

# meet COUNT: in a task, waits until that many tasks are running concurrently.
meet() { touch ".met.$SLURM_STEP_ID.$SLURM_PROCID"; until [ "$(ls .met.* | wc -l)" -ge "$1" ]; do sleep 0.1; done; }
export -f meet await
# terminal COMMAND: runs a command on a terminal, types stdin into it, and prints the lines that start with "=".
terminal() { command script -qec "$1" /dev/null | tr -d '\r' | grep -ao '=[a-z]* .*'; echo "exit ${PIPESTATUS[0]}"; }

### concurrent-gpus-alone
script <<'END'
for step in 1 2 3 4; do
    srun -N1 -n1 --exact --mem=10 $1 bash -c 'meet 4; echo $SLURMD_NODENAME $CUDA_VISIBLE_DEVICES' &
done | sort
rm .met.*
END
run -o out -N2 -n4 --gpus-per-task=1 job.sh
run -o out -N2 -n4 --gres=gpu:2 job.sh --gpus=1
run -o out -N2 -n4 --gres=gpu:2 job.sh --gres=gpu:1

### waiting-steps-alone
script <<'END'
#SBATCH -n2 --gres=gpu:2 -o out -e /dev/null
step() { srun -n1 --exact --mem=10 "$@"; }
step --gpus=1 bash -c 'touch .holding; await "[ -e .go ]"; echo first $CUDA_VISIBLE_DEVICES' &
await '[ -e .holding ]'
step --gpus=2 --immediate=2 true; echo "immediate: $(($? != 0))"
step --gpus=2 --overlap bash -c 'echo overlapping $CUDA_VISIBLE_DEVICES'
step --gres=none bash -c 'echo none "[$CUDA_VISIBLE_DEVICES]"'
step --gpus=2 bash -c 'echo second $CUDA_VISIBLE_DEVICES' &
sleep 1; touch .go; wait
for step in 1 2 3; do
    srun -N1 -n2 --exclusive --mem=10 --gres=none bash -c '[ $SLURM_PROCID = 1 ] || { mkdir .lock && sleep 0.5 && rmdir .lock && echo alone; }' &
done; wait
step --gpus=3 true; echo "too many: $?"
END
run job.sh

### step-options-alone
script <<'END'
#SBATCH -N2 -n4 --gres=gpu:2 -J job -o out -e /dev/null
where='echo $SLURM_PROCID $SLURMD_NODENAME'
srun -l printf 'one\ntwo' | sort
srun --ntasks 1 -N1 -l bash -c 'echo error >&2' 2>&1
for options in '-N1 -n1 -r1' '-N1 -n1 -x n1' '-m cyclic' '--mpi=none --cpu_bind=none -N1 -n1 -r0'; do
    echo "$options"; srun $options bash -c "$where" | sort
done
srun -N1 -n1 --job-name=step --time=5 bash -c 'echo $SLURM_JOB_NAME'
srun -N1 -n1 -E bash -c 'echo $SLURM_NTASKS $SLURM_NNODES'
for value in ALL NONE A ALL,B=2; do A=1 srun -N1 -n1 --export=$value /bin/bash -c 'echo ${A-unset} ${B-unset} $SLURM_PROCID'; done
echo file >.input
for value in none 1 .input; do echo typed | srun -n2 -i $value bash -c 'echo $SLURM_PROCID $(cat)' | sort; done
mkdir inner; srun -N1 -n1 -D inner pwd
echo old >.kept; srun -N1 -n1 -o .kept --open-mode=append echo new; cat .kept
printf '0,2 echo even %%t %%o\n* echo odd %%t\n' >.programs; srun --multi-prog .programs | sort
srun -N1 -n2 --gpus-per-task=1 bash -c 'echo $SLURM_PROCID $CUDA_VISIBLE_DEVICES' | sort
srun -N1 -n2 --gpu-bind=single:1 bash -c 'echo $SLURM_PROCID $CUDA_VISIBLE_DEVICES' | sort
srun -N1 -n3 --overcommit true; echo "overcommit: $?"
for options in --kill-on-bad-exit --wait=1; do
    srun -n2 $options bash -c '[ $SLURM_PROCID = 0 ] && { sleep 1; exit 3; }; sleep 100; echo survived'; echo "$options: $?"
done
END
run job.sh

### srun-allocates-alone
export A=1 PATH=$PWD/bin:$PATH
mkdir bin; printf '#!/bin/sh\necho mine\n' >bin/tool; chmod +x bin/tool
try srun tool
try srun -J name -c2 -t5 --gres=gpu:1 bash -c 'echo $A $SLURM_JOB_NAME $SLURM_CPUS_PER_TASK $CUDA_VISIBLE_DEVICES ${PWD##*/}; echo $SLURM_JOB_ID >.id; exit 4'
finish "$(cat .id)"
srun -N2 -l bash -c 'echo $SLURMD_NODENAME $SLURM_NTASKS' | sort
echo input | srun -n2 cat
try srun --export=NONE /bin/bash -c 'echo ${A-unset}'
try srun -o missing/out touch ran; ls

### salloc-alone
try salloc -N2 -J name bash -c 'echo $(hostname) $SLURM_JOB_NAME $SLURM_JOB_NODELIST ${SLURM_PROCID-unset}; echo $SLURM_JOB_ID >.id
    srun hostname | sort; srun -N1 -w n2 bash -c "echo \$SLURM_STEP_ID"; exit 3'
finish "$(cat .id)"
id=$(salloc --no-shell -N2 --exclusive 2>&1 | awk '/Granted/ { print $NF }')
try squeue -h -j "$id" -o '%j %T'
try srun --jobid="$id" -N1 -w n2 hostname
try salloc --immediate=1 true
scancel "$id"; finish

### shell-alone
lines='tty -s && echo "="tty $CUDA_VISIBLE_DEVICES; srun --overlap bash -c "echo =\step \$CUDA_VISIBLE_DEVICES $SLURM_JOB_ID \$SLURM_JOB_ID"; exit 5'
for command in 'srun --gres=gpu:1 --pty bash' 'salloc --gres=gpu:1 srun --pty bash'; do
    { echo "$lines"; await '[ -e .over ]'; } | { terminal "$command"; touch .over; }
    rm .over
done

### enter-job-alone
submit -o /dev/null -w n2 --gres=gpu:1 --wrap 'srun bash -c "touch .started; exec sleep 200"'
await '[ -e .started ]'
A=1 try srun --jobid="$id" --overlap bash -c 'echo $A $(hostname) $SLURM_JOB_ID $SLURM_STEP_ID $CUDA_VISIBLE_DEVICES; exit 2'
scancel "$id"; finish
try srun --jobid="$id" --overlap true
submit -o /dev/null --array=4-5 --wrap 'echo $SLURM_JOB_ID >.$SLURM_ARRAY_TASK_ID; exec sleep 200'
await '[ -s .4 -a -s .5 ]'
srun --jobid="$(cat .4)" --overlap bash -c '[ $SLURM_JOB_ID = $(cat .4) ] && echo entered'
scancel "$id"; await '[ -z "$(squeue -h -j $id -o %i)" ]'

### unavailable-output
mkdir locked; chmod 555 locked
submit -o locked/out --wrap 'touch ran'; bad=$id
submit -o /dev/null -d afterok:$bad --wrap 'touch ran'
finish $bad | cut -d'|' -f1,2; finish
ls
