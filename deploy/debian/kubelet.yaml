# The configuration of the service kontiki-kubelet. Apply changes with: systemctl restart kontiki-kubelet
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication:
  x509:
    clientCAFile: /run/kontiki-kubelet/ca.crt
rotateCertificates: true
# Pods use no swap, but the machine may.
failSwapOn: false
# There is no cgroupDriver, because the service takes that of the container runtime.
# The address of the cluster's DNS service, if you install one:
# clusterDNS: [10.0.0.10]
# clusterDomain: cluster.local
# With systemd-resolved, because pods can't reach its address:
# resolvConf: /run/systemd/resolve/resolv.conf
