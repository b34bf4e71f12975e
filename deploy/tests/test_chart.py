"""Checks what the Helm chart's objects do, and that each value is honoured or refused."""

import base64
import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import helm_python
import kubernetes_validate
import yaml
from objects import Object, ObjectsCase, evictable, find, pods, selected
from support import DEPLOY

CHART = DEPLOY / "helm/kelson"


def leaves(values: Object, prefix: str = "") -> Iterator[tuple[str, Any]]:
    for key, value in values.items():
        if isinstance(value, dict) and value and not key.endswith("Annotations"):
            yield from leaves(value, f"{prefix}{key}.")
        else:
            yield prefix + key, value


def render(settings: Object, name: str = "kelson", path: Path = CHART) -> list[Object]:
    """Renders values that are given by their dotted paths."""
    values: Object = {}
    # An RSA key takes seconds to generate.
    for dotted, value in {"auth.token.signMethod": "ES256", **settings}.items():
        *parents, key = dotted.split(".")
        block = values
        for parent in parents:
            block = block.setdefault(parent, {})
        block[key] = value
    with helm_python.Chart.load(path) as chart:
        chart.validate_schema(values)
        files = chart.render(values, name=name, namespace="default")
    texts = (text for file, text in sorted(files.items()) if file.endswith(".yaml"))
    return [one for text in texts for one in yaml.load_all(text, yaml.CSafeLoader) if one]


EVERYTHING = dict(leaves(yaml.safe_load((DEPLOY / "helm/tests/everything.yaml").read_text())))
SNAPSHOTS = {"disasterRecovery.enabled": True}


class Chart(ObjectsCase):
    def test_selectors_match_neither_the_job_nor_another_release(self) -> None:
        self.assert_selects_members(render(EVERYTHING), render(EVERYTHING, "other"))

    def test_network_policy_admits_the_job_as_a_client_only(self) -> None:
        objects = render(EVERYTHING)
        peers, clients, _ = find(objects, "NetworkPolicy")["spec"]["ingress"]
        self.assertEqual(selected(peers["from"][0]["podSelector"], objects), {"kelson"})
        self.assertEqual(selected(clients["from"][0]["podSelector"], objects), {"kelson-snapshotter"})
        self.assertNotIn({"port": 2380}, clients["ports"])

    def test_peer_port_is_not_published_outside_the_cluster(self) -> None:
        _, service = (one for one in render({"service.type": "LoadBalancer"}) if one["kind"] == "Service")
        self.assertEqual([port["name"] for port in service["spec"]["ports"]], ["client"])

    def test_snapshot_job_gets_the_encryption_key(self) -> None:
        variable = {"name": "KELSON_ENCRYPTION_KEY_FILE", "value": "/keys/key"}
        volume, mount = {"name": "keys", "secret": {"secretName": "keys"}}, {"name": "keys", "mountPath": "/keys"}
        key = {"extraEnvVars": [variable], "extraVolumes": [volume], "extraVolumeMounts": [mount]}
        job = pods(render(SNAPSHOTS | key))["kelson-snapshotter"]["spec"]
        self.assertIn(variable, job["containers"][0]["env"])
        self.assertIn(mount, job["containers"][0]["volumeMounts"])
        self.assertIn(volume, job["volumes"])

    def test_scaling_down_needs_the_removal_of_the_member(self) -> None:
        def upgrade(replicas: int, annotations: dict[str, str]) -> None:
            """Renders the chart with fixed responses in place of an API server's."""
            shutil.copytree(CHART, self.root / "chart", dirs_exist_ok=True)
            file = self.root / "chart/templates/validate.yaml"
            text = file.read_text()
            for call, response in {
                'lookup "apps/v1" "StatefulSet" $namespace $name': {"spec": {"replicas": 3}},
                'lookup "v1" "Pod" $namespace $pod': {"metadata": {"annotations": annotations}},
            }.items():
                text = text.replace(call, f"fromJson `{json.dumps(response)}`")
            file.write_text(text)
            render({"replicaCount": replicas}, path=self.root / "chart")

        upgrade(3, {})
        upgrade(4, {})
        upgrade(2, {"kelson/removed": "true"})
        with self.assertRaisesRegex(helm_python.HelmError, "kelson-2 as a dead voter"):
            upgrade(2, {})

    def test_drain_is_possible_and_keeps_a_quorum(self) -> None:
        self.assertEqual([evictable(render({"replicaCount": n})) for n in range(1, 8)], [1, 1, 1, 1, 2, 2, 3])
        self.assertEqual(evictable(render({"replicaCount": 3, "pdb.maxUnavailable": 0})), 0)
        self.assertEqual(evictable(render({"pdb.minAvailable": "51%"})), 0)

    def test_every_pod_can_pull_its_image(self) -> None:
        registries = {"global.imageRegistry": "mirror", "image.registry": "other", "image.tag": 20260101}
        secrets = {"global.imagePullSecrets": [{"name": "a"}], "image.pullSecrets": ["a", "{{ .Release.Name }}"]}
        for pod in pods(render(SNAPSHOTS | registries | secrets)).values():
            self.assertEqual(pod["spec"]["containers"][0]["image"], "mirror/kelson:20260101")
            self.assertEqual(pod["spec"]["imagePullSecrets"], [{"name": "a"}, {"name": "kelson"}])

    def test_storage_classes_have_bitnamis_precedence(self) -> None:
        settings = {}
        for key in ("global.defaultStorageClass", "persistence.storageClass", "global.storageClass"):
            settings[key] = key
            (claim,) = find(render(settings), "StatefulSet")["spec"]["volumeClaimTemplates"]
            self.assertEqual(claim["spec"]["storageClassName"], key)

    def test_long_names_fit_and_stay_distinct(self) -> None:
        for length in (33, 34, 52):
            first, second = (render(SNAPSHOTS, last.rjust(length, "x")) for last in "ab")
            self.assertEqual(len(pods(first + second)), 4)
            for one in first:
                limit = {"CronJob": 52, "StatefulSet": 52, "Service": 63}.get(one["kind"], 253)
                self.assertLessEqual(len(one["metadata"]["name"]), limit)

    def test_text_stays_text_and_common_metadata_is_on_every_object(self) -> None:
        names = dict.fromkeys(["namespaceOverride", "priorityClassName", "auth.rbac.existingSecret"], "123")
        for one in render(EVERYTHING | names | {"commonLabels.build": 20260101, "extraDeploy": []}, "no"):
            self.assertEqual(one["metadata"]["labels"]["build"], "20260101")
            self.assertEqual(one["metadata"]["annotations"]["owner"], "no")
            if "coreos.com" not in one["apiVersion"]:
                kubernetes_validate.validate(one, "1.37", strict=True)

    def test_kelson_accepts_large_numbers_and_the_password_is_intact(self) -> None:
        compaction = {"autoCompactionMode": "revision", "autoCompactionRetention": 1_000_000}
        password = 'a b: "{{ ü }}" #'
        variables = self.check_config(render(compaction | {"replicaCount": 3, "auth.rbac.rootPassword": password}))
        self.assertEqual(variables["ETCD_AUTO_COMPACTION_RETENTION"], "1000000")
        self.assertEqual(Path(variables["ETCD_ROOT_PASSWORD_FILE"]).read_text(), password)

    def test_kelson_accepts_each_generated_signing_key(self) -> None:
        for method in ("RS256", "ES256", "EdDSA"):
            variables = self.check_config(render({"auth.token.signMethod": method}))
            self.assertIn(f"sign-method={method}", variables["ETCD_AUTH_TOKEN"])

    def test_kelson_accepts_mutual_tls(self) -> None:
        request = ["openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", "-subj", "/CN=node"]
        self.output([*request, "-keyout", self.root / "key", "-out", self.root / "cert"])
        files = {"cert.pem": "cert", "ca.crt": "cert", "key.pem": "key"}
        data = {name: base64.b64encode((self.root / file).read_bytes()) for name, file in files.items()}
        tls = {"secureTransport": True, "enableAuthentication": True, "existingSecret": "tls"}
        objects = render({"auth.client": tls, "auth.peer": tls, "replicaCount": 3})
        variables = self.check_config([*objects, {"kind": "Secret", "metadata": {"name": "tls"}, "data": data}])
        self.assertEqual([variables[f"ETCD_{side}CLIENT_CERT_AUTH"] for side in ("", "PEER_")], ["true", "true"])

    def test_unusable_values_are_refused_by_name(self) -> None:
        auto_tls = {"auth.peer.secureTransport": True, "auth.peer.useAutoTLS": True}
        file = {"configuration": "name: a"}
        for key, value, others in [
            ("global.storageclass", "fast", {}),
            ("auth.rbac.rootPassword", 123456, {}),
            ("auth.rbac.rootPassword", "secret", {"auth.rbac.create": False}),
            ("auth.token.signMethod", "ES384", {}),
            ("auth.token.type", "JWT", {}),
            ("auth.token.ttl", "600", {}),
            ("auth.client.enableAuthentication", True, {}),
            ("auth.peer.enableAuthentication", True, auto_tls),
            ("auth.peer.secureTransport", True, auto_tls | file),
            ("autoCompactionRetention", "1h", file),
            ("auth.rbac.create", True, {"command": ["etcd"]}),
            ("extraEnvVars", [{"name": "ETCD_CLIENT_CERT_AUTH", "value": "false"}], EVERYTHING),
            ("disasterRecovery.enabled", True, {"extraEnvVars": [{"name": "KELSON_ENCRYPTION_KMS", "value": "x"}]}),
            ("replicaCount", 3, file),
            ("podManagementPolicy", "OrderedReady", {"replicaCount": 3}),
            ("podLabels", {"app.kubernetes.io/component": "db"}, {}),
            ("disasterRecovery.cronjob.snapshotHistoryLimit", 0, SNAPSHOTS),
            ("startFromSnapshot.snapshotFilename", "", EVERYTHING),
            ("metrics.prometheusRule.rules", [], EVERYTHING),
        ]:
            with self.subTest(key), self.assertRaisesRegex(helm_python.HelmError, key):
                render(others | {key: value})

    def test_subchart_tolerates_its_parents_globals(self) -> None:
        shutil.copytree(CHART, self.root / "charts/kelson")
        (self.root / "Chart.yaml").write_text("{apiVersion: v2, name: parent, version: 1.0.0}")
        objects = render({"global.other": 1, "kelson.auth.token.enabled": False}, path=self.root)
        self.assertEqual(set(pods(objects)), {"kelson"})

    def test_shipped_alerts_pass_through_unchanged(self) -> None:
        (group,) = yaml.safe_load((DEPLOY / "prometheus/rules.yaml").read_text())["groups"]
        rule = find(render(EVERYTHING | {"metrics.prometheusRule.rules": group["rules"]}), "PrometheusRule")
        self.assertEqual(rule["spec"]["groups"][0]["rules"], group["rules"])

    def test_every_value_has_an_effect_and_no_number_is_garbled(self) -> None:
        defaults = dict(leaves(yaml.safe_load((CHART / "values.yaml").read_text())))
        # Without generated secrets, rendering is deterministic.
        fixed = {"auth.token.privateKey.existingSecret": "key", "auth.token.signMethod": "RS256"}
        peer_tls = {"auth.peer.useAutoTLS": False, "auth.peer.existingSecret": "tls"}
        auto_tls = {f"auth.{side}.secureTransport": True for side in ("client", "peer")}
        auto_tls |= {f"auth.{side}.useAutoTLS": True for side in ("client", "peer")}
        bases = [fixed | {"auth.rbac.create": False}, EVERYTHING | fixed | peer_tls]
        baselines = [render(base) for base in bases]
        choices = {
            "auth.token.type": "simple",
            "auth.token.signMethod": "ES384",
            "auth.token.ttl": "1h",
            "autoCompactionMode": "revision",
            "initialClusterState": "existing",
            "logLevel": "warn",
            "podAntiAffinityPreset": "hard",
            "podManagementPolicy": "OrderedReady",
        }

        def attempt(settings: Object) -> list[Object] | None:
            try:
                return render(settings)
            except helm_python.HelmError:
                return None

        def another(value: Any) -> Any:
            if isinstance(value, int):
                return not value if isinstance(value, bool) else value + 1
            return {str: "other", list: [{"name": "other"}], dict: {"other": "other"}}[type(value)]

        # These switches are valid only together.
        variables = self.check_config(render(auto_tls))
        self.assertEqual((variables["ETCD_AUTO_TLS"], variables["ETCD_PEER_AUTO_TLS"]), ("true", "true"))
        for key in sorted(defaults.keys() - auto_tls.keys()):
            with self.subTest(key):
                for base, baseline in zip(bases, baselines, strict=True):
                    base = {path: value for path, value in base.items() if not path.startswith(f"{key}.")}
                    value = choices.get(key, another(base.get(key, defaults[key])))
                    if attempt(base | {key: value}) not in (None, baseline):
                        break
                else:
                    self.fail("the value changes nothing")
                if not isinstance(value, dict) and (large := attempt(base | {key: 12_345_678})):
                    self.assertNotRegex(json.dumps(large), r"e\+07|12345678\.0")
