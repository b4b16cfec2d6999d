# A patch for kubeadm: the capabilities that --virtual-ip needs.
spec:
  containers:
  - name: kube-apiserver
    securityContext:
      capabilities:
        add: [NET_ADMIN, NET_RAW]
