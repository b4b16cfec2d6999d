"""Reads from a running kube-apiserver, for the scripts that generate tables of the built-in types.

The server must be of the release that the tables are for, freshly started and without controllers. The token must
belong to a member of system:masters. TLS certificates are not verified. CONTRIBUTING.md has the server's flags.
"""
import argparse
import json
import ssl
import urllib.request

AGGREGATED = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList"


def parser(description):
    arguments = argparse.ArgumentParser(description=description)
    arguments.add_argument("--server", required=True, metavar="URL", help="a running kube-apiserver, https://HOST:PORT")
    arguments.add_argument("--token", required=True, help="bearer token of a member of system:masters")
    return arguments


class Server:
    def __init__(self, arguments):
        self.url, self.token = arguments.server.rstrip("/"), arguments.token

    def text(self, path, accept="application/json"):
        request = urllib.request.Request(self.url + path, headers={"Authorization": f"Bearer {self.token}", "Accept": accept})
        with urllib.request.urlopen(request, context=ssl._create_unverified_context()) as response:
            return response.read().decode()

    def get(self, path, accept="application/json"):
        return json.loads(self.text(path, accept))

    def discovery(self):
        """The groups of aggregated discovery, the core group first."""
        return [group for path in ("/api", "/apis") for group in self.get(path, AGGREGATED)["items"]]

    def openapi(self):
        """The OpenAPI v3 documents below /api and /apis."""
        paths = self.get("/openapi/v3")["paths"]
        return [self.get(paths[path]["serverRelativeURL"]) for path in sorted(paths) if path.split("/")[0] in ("api", "apis")]
