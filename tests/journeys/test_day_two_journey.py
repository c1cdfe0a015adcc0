"""The second day: configure, extend, restore and shrink a fleet from the laptop, while it is serving visitors."""

from __future__ import annotations

from tests.support.journeys import MARKS, a_journey
from tests.support.setup_runs import SLEEPER, WEB, apply, background, deploy
from tests.support.waiting import until

pytestmark = MARKS
S3 = {"https://s3.example": "http://203.0.113.254:9000"}
START_S3 = """systemd-run -E PYTHONPATH=/srv/libraries python3 -c '
from moto.moto_server.werkzeug_app import create_backend_app
create_backend_app("s3").run("203.0.113.254", 9000)'
"""
REQUEST = "curl -sm 20 -o /dev/null -w '%{http_code}\\n' -H Host:app.example.com http://203.0.113.2"
JOBS = "pgrep --oldest haproxy; pgrep -f '^sleep infinity|http[.]server'"


def test_day_two() -> None:
    with a_journey("a", "b", "c", "d") as journey:
        site, laptop = journey.site, journey.site["laptop"]
        laptop.ok("root", START_S3)
        journey.follow("systemd.md", "Production setup", {"root@c --edge a --docker": "--edge b"})
        deploy(site, WEB | {"count": 1, "node": "b", "routes": [{"host": "app.example.com", "tls": False}]})
        journey.run("echo swordfish | rmctl secret set shop password")
        until(lambda: laptop.run("ops", REQUEST).out == "200\n")

        with background(site, f"while :; do {REQUEST}; sleep 0.5; done >statuses"):
            assert "a new pool studio" in journey.follow("nodes.md", "Add a machine")
            assert journey.run("rmctl get node/c -o 'jsonpath={.spec.pool} {.spec.zone}'").out.split() == [
                "studio",
                "rack-1",
            ]
            apply(site, "laptop", "bundle", "sleeper", {"pool": "studio", "jobs": [SLEEPER]})
            jobs = [site[name].ok("root", JOBS) for name in "bc"]

            assert "+ cadence.keepDays = 90" in journey.follow("settings.md", "Server settings")
            journey.follow("custom-kinds.md", "Set up")
            assert "server ready" not in journey.follow("custom-kinds.md", "Send it to a fleet")
            journey.follow("upgrading.md", "Scheduled backups", S3)
            until(
                lambda: site["a"].run("root", "journalctl -o cat -g back").out,
                lambda log: "backed up the" in log,
                timeout=300,
            )

            site.power_off("a")
            restore = {"rmctl setup": "export $(cat backup-keys); rmctl setup --pool studio", **S3}
            assert "the backup has no" not in journey.follow("upgrading.md", "Replace a lost server", restore)
            journey.run("rmctl wait bundle/web bundle/sleeper note/one; rmctl doctor")
            until(lambda: site["d"].read("/var/lib/rmctl/one.txt") == "hello")
            assert "keepDays = 90" in site["d"].read("/etc/rmctl/server.toml")
            assert site["d"].ok("root", "grep -rl swordfish /var/lib/rmctl/secrets")
            assert [site[name].ok("root", JOBS) for name in "bc"] == jobs

            assert "moves to d" in journey.follow("nodes.md", "Change or remove a node")
            journey.run("rmctl wait bundle/sleeper")
            assert site["c"].ok("root", "find /opt /usr/local/bin /etc -name '*rmctl*'") == ""

        statuses = laptop.read("/home/ops/statuses").split()
        print(f"{len(statuses)} requests")
        assert set(statuses) == {"200"}
        assert site["b"].ok("root", JOBS) == jobs[0]
