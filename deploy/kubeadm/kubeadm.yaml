# Configuration for `kubeadm init`, in which Kontiki takes the place of kube-apiserver and etcd.
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint:
  advertiseAddress: 192.168.10.1
patches:
  # Contains kube-apiserver+json.yaml, which replaces the image and the command.
  directory: /etc/kubernetes/patches
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: v1.36.0
# A load balancer or virtual IP in front of the replicas.
controlPlaneEndpoint: 192.168.10.100:8443
etcd:
  # kubeadm needs an etcd. It only writes the endpoint of an external one to the flag that is emptied below.
  external:
    endpoints: [https://etcd.invalid:2379]
apiServer:
  # For `kontiki balancer`, and for commands on the machine itself.
  certSANs: [127.0.0.1]
  extraArgs:
  - {name: etcd-servers, value: ""}
  # The flags that differ between machines: name, peer-address, join and token.
  - {name: config, value: /etc/kontiki/kontiki.yaml}
  extraVolumes:
  - {name: kontiki-config, hostPath: /etc/kontiki, mountPath: /etc/kontiki, readOnly: true}
  - {name: kontiki-data, hostPath: /var/lib/kontiki, mountPath: /var/lib/kontiki, pathType: DirectoryOrCreate}
