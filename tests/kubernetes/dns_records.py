"""Keeps the hosts file of dnsmasq current, in place of CoreDNS and ExternalDNS: dns_records.py API_HOST FILE PID."""

import json
import os
import signal
import ssl
import sys
import time
import urllib.request
from pathlib import Path

API_HOST, FILE, PID = sys.argv[1:]


def items(path):
    request = urllib.request.Request(f"https://{API_HOST}:6443/{path}", headers={"Authorization": "Bearer test"})
    with urllib.request.urlopen(request, context=ssl._create_unverified_context()) as response:
        return json.load(response)["items"]


def records():
    for service in items("api/v1/services"):
        metadata, address = service["metadata"], service["spec"]["clusterIP"]
        external = metadata.get("annotations", {}).get("external-dns.alpha.kubernetes.io/hostname", "")
        if address != "None":
            yield f"{address} {metadata['name']}.{metadata['namespace']}.svc.cluster.local {external}\n"
    for part in items("apis/discovery.k8s.io/v1/endpointslices"):
        service = f"{part['metadata']['labels']['kubernetes.io/service-name']}.{part['metadata']['namespace']}"
        for endpoint in part.get("endpoints") or []:
            if "hostname" in endpoint and endpoint["conditions"]["ready"]:
                yield f"{endpoint['addresses'][0]} {endpoint['hostname']}.{service}.svc.cluster.local\n"


while True:
    Path(FILE).write_text("".join(records()))
    os.kill(int(PID), signal.SIGHUP)
    time.sleep(2)
