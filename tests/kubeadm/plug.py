"""Pulls the plug of the machine that leads the store, has the virtual IP and runs the active controllers, and measures what
users feel. `run` starts this file: `plug` for Kontiki, `plug-etcd` for stacked etcd with keepalived and HAProxy.

$ROUNDS is the number of rounds (20). Times are reported, and not judged. A round fails if a node that runs becomes NotReady,
a pod of the worker is replaced, or a lease changes hands while its old holder could still act.
"""

import http.client
import json
import os
import ssl
import statistics
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import datetime
from pathlib import Path
from typing import Any

from machines import ENDPOINT, WAIT_SECONDS, Failed, Machine, call, wait_for
from scenarios import ADMIN, INSTALLED, REPOSITORY, Cluster, check, create_with_etcd, deployment, main

CONTROLLERS = ("kube-controller-manager", "kube-scheduler")
LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases"
DEPLOYMENTS = "/apis/apps/v1/namespaces/default/deployments"
PODS = "/api/v1/namespaces/default/pods"
POLL_SECONDS = 0.05


class Api:
    """A client that connects anew for each request."""

    def __init__(self, cluster: Cluster, port: int) -> None:
        cluster.kubectl("create serviceaccount plug")
        cluster.kubectl("create clusterrolebinding plug --clusterrole cluster-admin --serviceaccount default:plug")
        self.port, self.token = port, cluster.kubectl("create token plug --duration 24h").strip()
        self.context = ssl.create_default_context(cadata=cluster.machines["n1"].run("cat /etc/kubernetes/pki/ca.crt"))
        self.context.verify_flags &= ~ssl.VERIFY_X509_STRICT

    def send(self, method: str, path: str, body: object = None, patience: float = 0.1) -> dict[str, Any]:
        """`patience` is the time to connect. Attempts must not wait for the repetition of a lost packet."""
        connection = http.client.HTTPSConnection(ENDPOINT, self.port, context=self.context)
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": "application/json"}
        try:
            connection.timeout = patience
            http.client.HTTPConnection.connect(connection)
            connection.sock.settimeout(10)
            connection.sock = self.context.wrap_socket(connection.sock, server_hostname=ENDPOINT)
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            answer: dict[str, Any] = json.loads(response.read())
        except (OSError, http.client.HTTPException) as error:
            raise Failed(f"{method} {path}: {error!r}") from error
        finally:
            connection.close()
        # An attempt without a response may have created the object.
        check(response.status < 300 or answer.get("reason") == "AlreadyExists", answer)
        return answer

    def get(self, path: str) -> dict[str, Any]:
        return self.send("GET", path, patience=10)

    def lease(self, name: str) -> dict[str, Any]:
        spec: dict[str, Any] = self.get(f"{LEASES}/{name}")["spec"]
        return spec


def when(what: str, is_met: Callable[[], object], interval: float = POLL_SECONDS) -> float:
    """The time at which a condition is first seen."""
    end, failure = time.monotonic() + WAIT_SECONDS, ""
    while time.monotonic() < end:
        try:
            if is_met():
                return time.monotonic()
        except Failed as error:
            failure = str(error)
        time.sleep(interval)
    raise Failed(f"timed out waiting for {what}\n{failure}")


def ask_etcd(machine: Machine, method: str, request: dict[str, str]) -> dict[str, Any]:
    """Calls the maintenance service of a machine's etcd, through its gateway for JSON."""
    pki = Path(f"/proc/{machine.init}/root/etc/kubernetes/pki/etcd")
    context = ssl.create_default_context(cafile=pki / "ca.crt")
    context.load_cert_chain(pki / "peer.crt", pki / "peer.key")
    with closing(http.client.HTTPSConnection(machine.address, 2379, context=context, timeout=30)) as connection:
        connection.request("POST", f"/v3/maintenance/{method}", json.dumps(request))
        response = connection.getresponse()
        body = response.read()
    check(response.status == 200, body)
    answer: dict[str, Any] = json.loads(body)
    return answer


def on_worker(name: str, command: list[str] | None = None) -> dict[str, Any]:
    """A Deployment with one pod on the worker."""
    made = deployment(1)
    made["metadata"]["name"] = name
    made["spec"]["selector"]["matchLabels"] = made["spec"]["template"]["metadata"]["labels"] = {"app": name}
    pod = made["spec"]["template"]["spec"]
    del pod["tolerations"], pod["containers"][0]["readinessProbe"]
    if command:
        pod["serviceAccountName"] = "plug"
        pod["containers"][0].update(image="kubectl:1", command=command)
    return made


class Plug:
    def __init__(self, cluster: Cluster, has_etcd: bool) -> None:
        self.cluster, self.has_etcd = cluster, has_etcd
        self.api = Api(cluster, 8443 if has_etcd else 6443)
        self.worker = cluster.machines["n4"]
        self.masters = [cluster.machines[f"n{host}"] for host in (1, 2, 3)]
        # An informer of client-go, which connects through the `kubernetes` service.
        wait = "kubectl wait configmap/marker --for jsonpath={.data.round}=$i --timeout 24h"
        watch = f"i=0; while :; do {wait} && i=$((i + 1)); done"
        self.cluster.kubectl("create configmap marker --from-literal round=0")
        self.api.send("POST", DEPLOYMENTS, on_worker("watcher", ["busybox", "sh", "-c", watch]), patience=10)
        wait_for("the pod that watches", lambda: self.pod("watcher")["status"]["phase"] == "Running")
        (self.log,) = Path(f"/proc/{self.worker.init}/root/var/log/pods").glob("default_watcher-*/*/0.log")
        wait_for("its first event", lambda: self.has_seen(0))

    def has_seen(self, number: int) -> bool:
        return self.log.read_text().count("condition met") > number

    def pod(self, name: str) -> dict[str, Any]:
        pods: list[dict[str, Any]] = self.api.send("GET", f"{PODS}?labelSelector=app={name}")["items"]
        check(len(pods) == 1, f"{name} has {len(pods)} pods")
        return pods[0]

    def holder(self) -> Machine:
        holders = [machine for machine in self.masters if f"{ENDPOINT}/" in machine.run("ip -brief address")]
        check(len(holders) == 1, f"{len(holders)} machines have the virtual IP")
        return holders[0]

    def wait_until_whole(self) -> None:
        for machine in self.masters:
            self.cluster.wait_until_ready(machine.name)
            for port in (10257, 10259):
                listens = f"ss --no-header --listening --tcp sport = :{port}"
                when(f"the controllers of {machine.name}", lambda: machine.run(listens), 1)  # noqa: B023
        wait_for("one holder", self.holder)

    def concentrate(self) -> Machine:
        """Moves all roles to the machine with the virtual IP."""
        self.wait_until_whole()
        victim = self.holder()

        def has_leases() -> bool:
            holders = {name: self.api.lease(name)["holderIdentity"].split("_")[0] for name in CONTROLLERS}
            return set(holders.values()) == {victim.name}

        if not has_leases():
            # The kubelet starts these pods again when their manifests return.
            files = " ".join(f"{name}.yaml" for name in CONTROLLERS)
            others = [machine for machine in self.masters if machine is not victim]
            for machine in others:
                machine.run(f"cd /etc/kubernetes/manifests; mv {files} ..")
            wait_for(f"the leases to reach {victim.name}", has_leases)
            for machine in others:
                machine.run(f"cd /etc/kubernetes; mv {files} manifests")
            self.wait_until_whole()
        if self.has_etcd:
            statuses = {machine: ask_etcd(machine, "status", {}) for machine in self.masters}
            ids = {machine: status["header"]["member_id"] for machine, status in statuses.items()}
            (leader,) = (machine for machine in self.masters if ids[machine] == statuses[victim]["leader"])
            ask_etcd(leader, "transfer-leadership", {"targetID": ids[victim]})
        else:
            victim.run(f"kontiki leader transfer {victim.name} {ADMIN}")
        # Controllers that have just started, or have just got their lease, fill their caches.
        time.sleep(5)
        check(has_leases() and self.holder() is victim, f"{victim.name} has kept its roles")
        return victim

    def sockets(self, process: str) -> set[str]:
        """The local addresses of the worker's connections to the virtual IP that belong to a process."""
        lines = self.worker.run(f"ss --no-header --tcp --processes state established dst {ENDPOINT}").splitlines()
        return {line.split()[2] for line in lines if f'"{process}"' in line}

    def steady(self) -> object:
        """What must not change: the readiness of the nodes that keep running, and the pod on the worker."""
        ready = {
            node["metadata"]["name"]: (condition["status"], condition["lastTransitionTime"])
            for node in self.api.get("/api/v1/nodes")["items"]
            for condition in node["status"]["conditions"]
            if condition["type"] == "Ready" and node["metadata"]["name"] != self.victim.name
        }
        return ready, self.pod("watcher")["status"]["containerStatuses"][0]["containerID"]

    def round(self, number: int) -> dict[str, float]:
        self.victim = self.concentrate()
        name, steady, kubelet = f"round-{number}", self.steady(), self.sockets("kubelet")
        marker = {"metadata": {"name": "marker"}, "data": {"round": str(number)}}
        leases = {controller: self.api.lease(controller) for controller in CONTROLLERS}
        call("ip", "link", "set", self.victim.name, "down")
        lost = time.monotonic()
        with ThreadPoolExecutor(8) as pool:
            pool.submit(self.victim.switch_off)

            def written() -> float:
                at = when("a write", lambda: self.api.send("POST", DEPLOYMENTS, on_worker(name)), 0.01)
                when("the marker", lambda: self.api.send("PUT", "/api/v1/namespaces/default/configmaps/marker", marker))
                return at

            waits = {
                "write": pool.submit(written),
                "kubelet": pool.submit(when, "the kubelet", lambda: self.sockets("kubelet") - kubelet, 0.1),
                "pod watch": pool.submit(when, "the pod", lambda: self.has_seen(number)),
                "scheduled": pool.submit(when, "the scheduler", lambda: self.pod(name)["spec"].get("nodeName"), 0.2),
                "running": pool.submit(when, name, lambda: self.pod(name)["status"]["phase"] == "Running", 0.2),
            }
            times = {what: wait.result() - lost for what, wait in waits.items()}
        for controller, old in leases.items():
            new = self.api.lease(controller)
            unheld = datetime.fromisoformat(new["acquireTime"]) - datetime.fromisoformat(old["renewTime"])
            # client-go overlooks a renewal within the same second as the one before.
            check(unheld.total_seconds() > old["leaseDurationSeconds"] - 1, f"{controller} has waited: {old} {new}")
            check(new["leaseTransitions"] == old["leaseTransitions"] + 1, f"{controller} has one successor: {new}")
        self.api.send("DELETE", f"{DEPLOYMENTS}/{name}", patience=10)
        self.victim.switch_on()
        self.wait_until_whole()
        check(self.steady() == steady, f"{self.steady()} was {steady}")
        return times

    def planned_stop(self) -> None:
        """The replica with all roles gets SIGTERM, while clients write without repeating a request."""
        victim, stop = self.concentrate(), threading.Event()

        def write() -> int:
            count = 0
            while not stop.wait(0.02):
                body = {"metadata": {"generateName": "planned-"}}
                self.api.send("POST", "/api/v1/namespaces/default/configmaps", body, patience=10)
                count += 1
            return count

        with ThreadPoolExecutor(2) as pool:
            writers = [pool.submit(write) for _ in range(2)]
            try:
                victim.run("mv /etc/kubernetes/manifests/kube-apiserver.yaml /etc/kubernetes")
                wait_for("the replica to stop", lambda: not victim.run("ss --no-header --listening --tcp sport = :6443"))
                wait_for("another holder", lambda: self.holder() is not victim)
            finally:
                stop.set()
            self.cluster.say(f"a planned stop has failed none of {sum(writer.result() for writer in writers)} writes")


def measure(cluster: Cluster, has_etcd: bool) -> None:
    plug = Plug(cluster, has_etcd)
    rounds = []
    for number in range(1, int(os.environ.get("ROUNDS", "20")) + 1):
        rounds.append(plug.round(number))
        cluster.say(f"round {number}: " + ", ".join(f"{what} {took:.2f} s" for what, took in rounds[-1].items()))
    for what in rounds[0]:
        times = [times[what] for times in rounds]
        cluster.say(f"{what}: median {statistics.median(times):.2f} s, maximum {max(times):.2f} s")
    if not has_etcd:
        plug.planned_stop()


def with_kontiki(cluster: Cluster) -> None:
    cluster.add_kubectl_image()
    cluster.configure("virtual-ip.yaml")
    cluster.start(4, [INSTALLED])
    cluster.follow("Use a virtual IP")
    cluster.wait_for_voters("n1", "n2", "n3")
    cluster.run(cluster.machines["n4"], f"kubeadm join {ENDPOINT}:6443 --token TOKEN --discovery-token-ca-cert-hash HASH")
    measure(cluster, has_etcd=False)


def with_etcd(cluster: Cluster) -> None:
    """With the runbook's files for HAProxy and keepalived, and the default leases."""
    cluster.add_kubectl_image()
    files = cluster.network.files
    haproxy = (REPOSITORY / "deploy/haproxy.cfg").read_text()
    # HAProxy starts before kubeadm has made the CA.
    (files / "root/haproxy.cfg").write_text(haproxy.replace("required ca-file /etc/haproxy/kubernetes-ca.crt", "none"))
    (files / "root/keepalived.conf").write_text((REPOSITORY / "deploy/keepalived.conf").read_text())

    def balance(machine: Machine) -> None:
        machine.run("cp haproxy.cfg /etc/haproxy; cp keepalived.conf /etc/keepalived")
        for name, command in (("haproxy", "haproxy -db -f /etc/haproxy/haproxy.cfg"), ("keepalived", "keepalived -n")):
            unit = f"[Unit]\nDefaultDependencies=no\n[Service]\nExecStart=/usr/sbin/{command}\nRestart=always\nRestartSec=1"
            machine.write(f"/etc/systemd/system/{name}.service", unit)
            machine.run(f"systemctl daemon-reload; systemctl add-wants machine.target {name}; systemctl start {name}")

    create_with_etcd(cluster, 4, balance)
    cluster.run(cluster.machines["n4"], f"kubeadm join {ENDPOINT}:8443 --token TOKEN --discovery-token-ca-cert-hash HASH")
    measure(cluster, has_etcd=True)


if __name__ == "__main__":
    sys.exit(main({"plug": with_kontiki, "plug-etcd": with_etcd}, has_balancer=False))
