#!/usr/bin/env bash
# Usage: kubernetes.sh
#
# Starts Kubernetes with one machine in the sandbox, and gives it the image from Podman's storage.
# Its files, the client's `config` among them, are in the working directory. There is no kube-proxy,
# so only headless services work.
set -euo pipefail

start() {
    setsid --fork "$@" </dev/null >"$1.log" 2>&1
}

wait_until() {
    for _ in $(seq 180); do
        "$@" >/dev/null 2>&1 && return
        sleep 1
    done
    "$@"
}

prepare_machine() {
    # The kubelet would change these settings for the whole kernel, so fake the values that it
    # wants.
    local setting
    local file
    for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
        kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
        file=$(mktemp -p /run)
        echo "${setting#*=}" >"$file"
        mount --bind "$file" "/proc/sys/${setting%=*}"
    done
    ip link add machine type bridge
    ip address add 10.22.0.1/24 dev machine
    ip link set machine up
}

start_containerd() {
    mkdir cni pause
    cat >cni/pods.conflist <<END
{ "cniVersion": "1.0.0", "name": "pods", "plugins": [
  { "type": "bridge", "bridge": "pods", "isGateway": true, "hairpinMode": true,
    "ipam": { "type": "host-local", "subnet": "10.22.1.0/24", "routes": [{ "dst": "0.0.0.0/0" }] } } ] }
END
    cat >containerd.toml <<END
version = 2
root = "$PWD/containerd"
[plugins."io.containerd.internal.v1.opt"]
path = "$PWD/opt"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:latest"
restrict_oom_score_adj = true
cni = { bin_dir = "/usr/lib/cni", conf_dir = "$PWD/cni" }
END
    start containerd --config containerd.toml
    cp -L /usr/bin/catatonit pause
    tar --create --directory pause . |
        podman import --quiet --change 'ENTRYPOINT ["/catatonit", "-P"]' - localhost/pause:latest
    wait_until ctr version
    for image in pause dlc; do
        podman save --quiet localhost/$image:latest | ctr --namespace k8s.io images import -
    done
}

start_control_plane() {
    local token
    token=$(openssl rand -hex 16)
    echo "$token,admin,admin,system:masters" >tokens.csv
    openssl genrsa -out accounts.key 2048
    start etcd --data-dir /run/etcd
    start kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir certs \
        --advertise-address 10.22.0.1 --token-auth-file tokens.csv \
        --service-cluster-ip-range 10.22.2.0/24 --service-account-issuer https://head \
        --service-account-key-file accounts.key --service-account-signing-key-file accounts.key
    kubectl config set-cluster test --server https://127.0.0.1:6443 --insecure-skip-tls-verify
    kubectl config set-credentials admin --token "$token"
    kubectl config set-context test --cluster test --user admin
    kubectl config use-context test
    wait_until kubectl get --raw /readyz
    start kube-controller-manager --kubeconfig config --leader-elect=false \
        --service-account-private-key-file accounts.key
    start kube-scheduler --kubeconfig config --leader-elect=false
    printf 'cluster.local {\n bind 10.22.0.1\n kubernetes {\n kubeconfig %s test\n }\n}\n' \
        "$KUBECONFIG" >Corefile
    start coredns
}

start_kubelet() {
    cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
authentication: { anonymous: { enabled: true }, webhook: { enabled: false } }
authorization: { mode: AlwaysAllow }
resolvConf: ""
clusterDNS: [10.22.0.1]
clusterDomain: cluster.local
oomScoreAdj: 0
failSwapOn: false
failCgroupV1: false
imageGCHighThresholdPercent: 100
evictionHard: { nodefs.available: 1% }
volumePluginDir: $PWD/plugins
END
    start kubelet --config kubelet.yaml --kubeconfig config --root-dir "$PWD/kubelet" \
        --node-ip 10.22.0.1 --hostname-override 10.22.0.1
    wait_until kubectl wait --for condition=Ready node/10.22.0.1
    wait_until kubectl get serviceaccount default
}

export KUBECONFIG=$PWD/config HOME=$PWD
prepare_machine
start_containerd
start_control_plane
start_kubelet
