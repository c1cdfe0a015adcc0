# Pipes data and files through a job.

## Deploy
cat >tools.yaml <<'YAML'
apiVersion: rmctl/v1
kind: bundle
metadata: {name: tools}
spec:
  jobs: [{jobName: shell, command: [sleep, "9000"], requirements: {requiredCapacity: 0.1}}]
YAML
rmctl apply -f tools.yaml --wait
restarts

## Apply again
rmctl apply -f tools.yaml --wait
printf 'b\na\n' | rmctl exec -i tools/shell -- sort
restarts

## Copy a file
rmctl cp tools.yaml tools/shell:copy.yaml
rmctl cp tools/shell:copy.yaml back.yaml
cmp tools.yaml back.yaml
rmctl cp tools/shell:missing .

## Leave standard input open for more than a minute
sleep 80 | rmctl exec -i tools/shell -- cat
