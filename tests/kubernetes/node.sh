#!/bin/bash
# A one-node Kubernetes cluster that pulls no image, with PostgreSQL and an S3 server beside it. It runs in a container.
#
# $PROGRAMS is the directory that `make test-kubernetes` installs, and $SECRET is every password. The kubeconfig and the
# logs go to /share. Volumes are local directories. There is no DNS, and NetworkPolicies are accepted but not enforced.
set -eu
export PATH=$PROGRAMS/bin:$PATH KUBECONFIG=/share/kubeconfig
mkdir -p /var/lib/k /etc/cni/net.d; cd /var/lib/k
IP=$(hostname -i)
mount --make-rshared /
# The pods' control groups go below the container's own.
awk '$3 ~ /^cgroup/ {print $2}' /proc/mounts | xargs -n 1 mount -o remount,bind,rw
mkfifo /dev/kmsg; exec 9<>/dev/kmsg
# The kubelet would change these settings for the whole machine, so it gets copies.
for each in vm/overcommit_memory vm/panic_on_oom kernel/panic kernel/panic_on_oops kernel/keys/root_maxkeys kernel/keys/root_maxbytes; do
    cat /proc/sys/$each > ${each##*/}; mount --bind ${each##*/} /proc/sys/$each
done
start() { "$@" > /share/$1.log 2>&1 & }
cat > containerd.toml <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "docker.io/fleetfed/pause:test"
restrict_oom_score_adj = true
cni.bin_dir = "/usr/lib/cni"
END
echo '{"cniVersion": "0.4.0", "name": "pods", "type": "bridge", "bridge": "cni0", "isDefaultGateway": true,
  "ipam": {"type": "host-local", "subnet": "10.244.0.0/24"}}' > /etc/cni/net.d/10.conf
cat > kubelet.yaml <<END
---
{kind: KubeletConfiguration, apiVersion: kubelet.config.k8s.io/v1beta1, failSwapOn: false, failCgroupV1: false,
 cgroupsPerQOS: false, enforceNodeAllocatable: [], resolvConf: "",
 imageGCHighThresholdPercent: 100, evictionHard: {nodefs.available: 0%}, oomScoreAdj: 0,
 authentication: {x509: {clientCAFile: sa.crt}, webhook: {enabled: false}}, authorization: {mode: AlwaysAllow}}
END
cat > $KUBECONFIG <<END
{apiVersion: v1, kind: Config, current-context: c, contexts: [{name: c, context: {cluster: c, user: u}}],
 clusters: [{name: c, cluster: {server: "https://$IP:6443", insecure-skip-tls-verify: true}}],
 users: [{name: u, user: {token: "$SECRET"}}]}
END
echo "$SECRET,admin,1,system:masters" > tokens
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=apiserver -keyout sa.key -out sa.crt
start containerd -c containerd.toml
start etcd --data-dir etcd --unsafe-no-fsync
start kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir certs --token-auth-file tokens --advertise-address $IP \
    --service-account-key-file sa.key --service-account-signing-key-file sa.key --service-account-issuer https://node \
    --service-cluster-ip-range 10.96.0.0/24 --authorization-mode RBAC \
    --kubelet-client-certificate sa.crt --kubelet-client-key sa.key
until ctr version >/dev/null 2>&1; do sleep 1; done
until kubectl get --raw /readyz >/dev/null 2>&1; do sleep 3; done
start kube-controller-manager --kubeconfig $KUBECONFIG --leader-elect=false --service-account-private-key-file sa.key
start kube-scheduler --kubeconfig $KUBECONFIG --leader-elect=false
start kubelet --kubeconfig $KUBECONFIG --config kubelet.yaml --node-ip $IP
start kube-proxy --kubeconfig $KUBECONFIG --masquerade-all --conntrack-max-per-core 0 --oom-score-adj 0 \
    --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0
for n in 1 2 3 4; do
    mkdir -p pv$n
    echo "---
{apiVersion: v1, kind: PersistentVolume, metadata: {name: pv$n}, spec: {capacity: {storage: 20Gi},
 accessModes: [ReadWriteOnce], local: {path: $PWD/pv$n}, nodeAffinity: {required: {nodeSelectorTerms:
 [{matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]}}}}"
done | kubectl apply -f -

install -d -o nobody postgres
as_nobody() { setpriv --reuid nobody --regid nogroup --clear-groups "$@"; }
echo "$SECRET" > password
as_nobody initdb --no-sync --encoding UTF8 --username fleetfed --pwfile password --auth scram-sha-256 postgres
echo "host all all all scram-sha-256" >> postgres/pg_hba.conf
as_nobody postgres -D postgres -h $IP -F > /share/postgres.log 2>&1 &

mkdir seaweed
cat > s3.json <<END
{"identities": [{"name": "fleetfed", "credentials": [{"accessKey": "fleetfed", "secretKey": "$SECRET"}],
                 "actions": ["Read", "Write", "List"]}]}
END
start weed server -dir seaweed -ip $IP -master.volumeSizeLimitMB 64 -volume.max 32 -s3 -s3.config s3.json
until printf 's3.bucket.create -name fleetfed\ns3.bucket.list\n' | weed shell -master $IP:9333 | grep size:; do sleep 2; done
touch /share/ready
wait
