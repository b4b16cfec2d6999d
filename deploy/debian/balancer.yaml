# The flags of `kontiki balancer`, without dashes. `kontiki balancer --help` describes them.
# Apply changes with: systemctl restart kontiki-balancer

cache-file: /var/lib/kontiki-balancer/replicas

# Examples:
# server: [https://192.168.10.1:6443, https://192.168.10.2:6443, https://192.168.10.3:6443]
# kubeconfig: /etc/kubernetes/kubelet.conf
# metrics-bind-address: 127.0.0.1:6445
