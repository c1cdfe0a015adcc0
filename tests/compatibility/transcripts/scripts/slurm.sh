# Submits jobs with Slurm's commands, to one node with one GPU.

## Deploy
cat >train.sh <<'SH'
#!/bin/sh
#SBATCH --job-name=train --gpus=1 --time=60 --output=%x-%j.out
echo "job $SLURM_JOB_ID on $SLURM_JOB_NODELIST with $CUDA_VISIBLE_DEVICES"
cat gate
SH
mkfifo gate
sbatch train.sh
sbatch --parsable --job-name=report --dependency=afterok:1 --wrap 'echo reported'
retry grep -s . train-1.out
rmctl wait bundle/job-1 >/dev/null
restarts

## Apply again
# Nothing is applied here: the running job and the queued one have to finish, and run only once.
squeue -h -o '%i %j %T %P %D'
restarts
echo trained >gate
rmctl wait bundle/job-1 bundle/job-2 --for=completed >/dev/null
cat train-1.out slurm-2.out

## Inspect
sacct -X -P -o JobID,JobName,State,ExitCode,NodeList
sinfo -h -o '%P %D %N'
rmctl get bundles -o name

## Submit an array
sbatch --parsable --array=1-2%1 --wrap 'echo task $SLURM_ARRAY_TASK_ID; exit $((SLURM_ARRAY_TASK_ID - 1))'
rmctl wait bundle/job-3 --for=completed >/dev/null
sacct -n -X -P -j 3 -o JobID,State,ExitCode
cat slurm-3_1.out slurm-3_2.out

## Run two steps with one GPU
# The second step either runs or says that it is waiting, so the result needs no timeout.
cat >steps.sh <<'SH'
#!/bin/sh
#SBATCH --gpus=1 -n2
mkfifo up down second
srun -n1 sh -c 'echo >up; cat down' &
cat up
srun -n1 echo ran >second 2>&1 &
exec <second
read -r line
case $line in
    ran) result='the second step ran beside the first' ;;
    *waiting*) result='the second step waited for the first' ;;
    *) result=$line ;;
esac
echo >down
wait
echo "$result" >steps.txt
SH
sbatch --parsable steps.sh
retry grep -s . steps.txt

## Cancel
sbatch --parsable --wrap 'echo started; exec sleep 9000'
retry grep -s . slurm-7.out
scancel 7
retry sh -c 'sacct -n -X -P -j 7 -o State | grep -o CANCELLED'

## Use other options
sbatch --no-such-option --wrap true
sbatch --exclude=box --wrap true >/dev/null
FOO=x srun sh -c 'echo "FOO=$FOO"; test -e train.sh && echo "in my directory"; exit 3'
