# The first process of every Kubernetes pod.
FROM fleetfed/base:test
ENTRYPOINT ["sleep", "infinity"]
