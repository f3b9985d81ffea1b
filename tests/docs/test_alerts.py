"""The alerts of the manual, evaluated by Prometheus's own tool."""

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest

PAGE = (Path(__file__).parents[2] / "docs/reference/metrics.md").read_text()
ALERTS, _, METRICS = PAGE.partition("## Every node")
EXPRESSIONS = re.findall(r"(?m)^\| `(.+?)` \|", ALERTS)

needs_promtool = pytest.mark.skipif(not shutil.which("promtool"), reason="needs promtool")


def promtool(*arguments):
    result = subprocess.run(["promtool", *arguments], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


def write_rules(path, rules):
    # JSON is a subset of YAML.
    path.write_text(json.dumps({"groups": [{"name": "dengine-sm", "rules": rules}]}))


def test_the_alerts_use_only_metrics_that_a_node_has():
    used = set(re.findall(r"\b(?:dengine_sm|etcd)_\w+", " ".join(EXPRESSIONS)))
    listed = set(re.findall(r"(?m)^\| `(\w+)", METRICS))

    assert set() < {name.removesuffix("_bucket") for name in used} <= listed


@needs_promtool
def test_prometheus_accepts_every_alert(tmp_path):
    rules = [{"alert": f"Alert{row}", "expr": text} for row, text in enumerate(EXPRESSIONS)]
    write_rules(tmp_path / "rules.yml", rules)

    promtool("check", "rules", tmp_path / "rules.yml")


@needs_promtool
def test_an_alert_fires_for_a_dead_node_until_it_is_back(tmp_path):
    # The node is down from minute 2 to minute 60, which is longer than this rule looks back.
    expression, count = re.subn(r"\[\d+d\]", "[10m]", EXPRESSIONS[0])
    assert count == 1
    write_rules(tmp_path / "rules.yml", [{"alert": "NodeDown", "expr": expression, "for": "1m"}])

    series = {
        'up{job="any", instance="dead"}': "1 1 0x57 1",
        'dengine_sm_up{job="any", instance="dead"}': "1 1 stale _x57 1",
        'up{job="any", instance="alive"}': "1x60",
        'dengine_sm_up{job="any", instance="alive"}': "1x60",
        'up{job="any", instance="no node"}': "0x60",
    }
    dead = [{"exp_labels": {"job": "any", "instance": "dead"}}]
    expected = {"1m": [], "3m": dead, "59m": dead, "60m": []}
    test = {
        "interval": "1m",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "alert_rule_test": [
            {"eval_time": time, "alertname": "NodeDown", "exp_alerts": alerts}
            for time, alerts in expected.items()
        ],
    }
    (tmp_path / "test.yml").write_text(json.dumps({"rule_files": ["rules.yml"], "tests": [test]}))

    promtool("test", "rules", tmp_path / "test.yml")
