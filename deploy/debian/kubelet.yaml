# The configuration of the service kontiki-kubelet. Apply changes with: systemctl restart kontiki-kubelet
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication:
  x509:
    clientCAFile: /run/kontiki-kubelet/ca.crt
rotateCertificates: true
# Only for a container runtime that doesn't tell its own driver, such as containerd 1.
cgroupDriver: systemd
# The address of the cluster's DNS service, if you install one:
# clusterDNS: [10.0.0.10]
# clusterDomain: cluster.local
