"""A real Gitea on loopback, with outbound features off, and an organization's repository whose CI is the test."""

from __future__ import annotations

import os
import re
import shutil
import socket
import sqlite3
import subprocess
import tempfile
from base64 import b64encode
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from itertools import count, takewhile
from pathlib import Path
from typing import Any

import httpx2
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from tests.support.git_site import git
from tests.support.programs import PROGRAMS
from tests.support.waiting import until

ORGANIZATION = "acme"
OWNER = "owner"
WRITERS = ("author", "reviewer", "bot", "merger")
TEAMS = {"write": WRITERS, "read": ("reader",)}
PASSWORD = "only-for-this-test"
PLAIN_PEM = (Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
SETTINGS = """\
WORK_PATH = {home}
[server]
HTTP_ADDR = 127.0.0.1
HTTP_PORT = {port}
ROOT_URL = http://127.0.0.1:{port}/
DISABLE_SSH = true
OFFLINE_MODE = true
[api]
MAX_RESPONSE_ITEMS = 10
[database]
DB_TYPE = sqlite3
PATH = {home}/gitea.db
SQLITE_JOURNAL_MODE = WAL
SQLITE_TIMEOUT = 60000
[security]
INSTALL_LOCK = true
PASSWORD_HASH_ALGO = pbkdf2$1$50
[oauth2]
ENABLED = {signs_in}
JWT_SIGNING_PRIVATE_KEY_FILE = {home}/signing.pem
[actions]
ENABLED = false
[cron.update_checker]
ENABLED = false
[picture]
DISABLE_GRAVATAR = true
[repository]
ROOT = {home}/repositories
[indexer]
ISSUE_INDEXER_TYPE = db
[log]
LEVEL = Error
"""
FORMATTER = ["sh", "-c", "grep -qx lint $RMCTL_FAILED_CHECKS/* && git ls-files | xargs sed -i 's/ *$//'"]
FORMATTING = {
    "checks": ["lint"],
    "job": {"command": FORMATTER},
    "allowProcess": True,
    "paths": ["src/**"],
    "needsApproval": False,
}


class Gitea:
    def __init__(self, home: Path, url: str, http: httpx2.Client) -> None:
        self.home = home
        self.url = url
        self.http = http
        self.numbers = count(1)

    def call(self, account: str, method: str, path: str, /, **document: Any) -> Any:
        response = self.http.request(method, f"{self.url}/api/v1{path}", json=document, auth=(account, PASSWORD))
        assert response.is_success, response.text
        return response.json() if response.content else None

    def add_user(self, name: str) -> int:
        """Return the account's ID, which is its `sub`."""
        account = {"username": name, "password": PASSWORD, "email": f"{name}.{next(self.numbers)}@example.com"}
        return int(self.call(OWNER, "POST", "/admin/users", must_change_password=False, **account)["id"])

    def register_client(self, redirect: str, *, confidential: bool = True) -> tuple[str, str]:
        """Return an OAuth application's ID and secret."""
        document = {
            "name": f"app{next(self.numbers)}",
            "redirect_uris": [redirect],
            "confidential_client": confidential,
        }
        created = self.call(OWNER, "POST", "/user/applications/oauth2", **document)
        return created["client_id"], created["client_secret"]

    def consent(self, account: str, url: str) -> str:
        """Log in and follow an authorization URL as a browser would. Return the address that Gitea redirects to."""

        def fields_of(page: httpx2.Response) -> dict[str, str]:
            return dict(re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', page.text))

        with httpx2.Client(base_url=self.url, timeout=120) as browser:
            form = fields_of(browser.get("/user/login"))
            browser.post("/user/login", data={**form, "user_name": account, "password": PASSWORD})
            page = browser.get(url)
            if not page.is_redirect:
                page = browser.post("/login/oauth/grant", data={**fields_of(page), "granted": "true"})
        return page.headers["location"]

    def is_up(self) -> bool:
        with suppress(httpx2.TransportError):
            return self.http.get(f"{self.url}/api/v1/version").is_success
        return False


@contextmanager
def a_gitea(*, signs_in: bool = False) -> Iterator[Gitea]:
    """With `signs_in`, it is also an OpenID Connect provider."""
    with tempfile.TemporaryDirectory(prefix="gitea-") as home, httpx2.Client(timeout=120) as http:
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        settings = Path(home, "app.ini")
        settings.write_text(SETTINGS.format(home=home, port=port, signs_in=signs_in))
        key = Path(home, "signing.pem")  # Gitea would take seconds to generate a larger one
        key.write_bytes(rsa.generate_private_key(65537, 2048).private_bytes(*PLAIN_PEM))
        # Every push starts Gitea three times, as Git hooks. Collecting less garbage makes that cheaper.
        options: dict[str, Any] = {"cwd": home, "env": {"PATH": "/usr/bin:/bin", "HOME": home, "GOGC": "400"}}
        if os.getuid() == 0:  # Gitea refuses to run as root
            options |= {"user": "nobody", "group": "nogroup", "extra_groups": []}
            shutil.chown(home, "nobody")
            shutil.chown(settings, "nobody")
            shutil.chown(key, "nobody")
        program = [shutil.which("gitea") or Path("/usr", PROGRAMS["gitea"].elsewhere), "--config", settings]
        with subprocess.Popen([*program, "web"], **options) as process:
            try:
                gitea = Gitea(Path(home), f"http://127.0.0.1:{port}", http)
                until(gitea.is_up)
                admin = f"--admin --username {OWNER} --password {PASSWORD} --email {OWNER}@example.com".split()
                subprocess.run([*program, "admin", "user", "create", *admin], check=True, **options)
                for name in (*WRITERS, "reader", "outsider"):
                    account = {"username": name, "password": PASSWORD, "email": f"{name}@example.com"}
                    gitea.call(OWNER, "POST", "/admin/users", must_change_password=False, **account)
                gitea.call(OWNER, "POST", "/orgs", username=ORGANIZATION)
                yield gitea
            finally:
                process.kill()


class GiteaRepository:
    """`lint` fails on trailing spaces, and `test` if two files have the same line that starts with `port`."""

    def __init__(self, gitea: Gitea) -> None:
        self.gitea = gitea
        self._short_name = f"site{next(gitea.numbers)}"
        self.name = f"{ORGANIZATION}/{self._short_name}"
        self._tested: set[str] = set()
        self._branches: dict[int, tuple[str, str]] = {}
        gitea.call(
            OWNER, "POST", f"/orgs/{ORGANIZATION}/repos", name=self._short_name, auto_init=True, readme="Default"
        )
        self._teams = {access: self._add_team(access) for access in TEAMS}
        self._label = self.call(OWNER, "POST", "/labels", name="merge", color="#00aa00")["id"]
        scopes = ["write:repository", "write:issue", "read:user"]
        self.token = gitea.call("merger", "POST", "/users/merger/tokens", name=self._short_name, scopes=scopes)["sha1"]
        self.spec = {
            "url": f"{gitea.url}/{self.name}",
            "forge": "gitea",
            "credential": {"secret": "forge"},
            "requireChecks": ["lint", "test"],
            "trusted": ["bot"],
            "repairs": [FORMATTING],
        }

    def _add_team(self, access: str) -> str:
        """Return the team's path. Its access is set per unit, as the web interface does."""
        units = dict.fromkeys(("repo.code", "repo.issues", "repo.pulls"), access)
        document = {"name": f"{self._short_name}-{access}", "permission": access, "units_map": units}
        team = f"/teams/{self.gitea.call(OWNER, 'POST', f'/orgs/{ORGANIZATION}/teams', **document)['id']}"
        for path in (f"repos/{self.name}", *(f"members/{account}" for account in TEAMS[access])):
            self.gitea.call(OWNER, "PUT", f"{team}/{path}")
        return team

    def call(self, account: str, method: str, path: str, /, **document: Any) -> Any:
        return self.gitea.call(account, method, f"/repos/{self.name}{path}", **document)

    def open(self, files: dict[str, str] | None = None, author: str = "author", *, approved: bool = True) -> int:
        """Open a labelled pull request, with a commit per file. The outsider's comes from a fork."""
        number = len(self._branches) + 1
        owner = author if author == "outsider" else ORGANIZATION
        source = f"{owner}/{self._short_name}"
        if owner != ORGANIZATION and source not in dict(self._branches.values()):
            self.call(author, "POST", "/forks")
        branch = f"topic/$(x);{number}"
        self._branches[number] = source, branch
        first, *others = (files or {f"src/{number}": "fine\n"}).items()
        self._commit(author, source, *first, branch="main", new_branch=branch)
        for path, text in others:
            self._commit(author, source, path, text, branch=branch)
        text = {"title": f"Change <b>{number}</b>", "body": f"Why {number} is needed."}
        self.call(author, "POST", "/pulls", head=f"{owner}:{branch}", base="main", **text)
        self.call(OWNER, "POST", f"/issues/{number}/labels", labels=[self._label])
        if approved:
            self.review(number)
        return number

    def push(self, number: int, account: str) -> str:
        """Push a commit that bears the bot's name."""
        source, branch = self._branches[number]
        self._await_last_push(number)
        bot = {"name": "bot", "email": "bot@example.com"}
        path = f"src/more-{next(self.gitea.numbers)}"
        head = self._commit(account, source, path, "more\n", branch=branch, author=bot, committer=bot)
        until(lambda: self.head(number) == head)
        return head

    def force_push(self, number: int, account: str, files: dict[str, str]) -> str:
        """Replace the branch with one commit on top of the base, as a bot's rebase does."""
        self._await_last_push(number)
        head = self._push_with_git(account, self._branches[number][1], files)
        until(lambda: self.head(number) == head)
        self._await_last_push(number)
        return head

    def revert(self, number: int, account: str) -> str:
        """Push `git revert` of the head."""
        self._await_last_push(number)
        with tempfile.TemporaryDirectory() as name:
            clone = Path(name)
            git(clone, "clone", "--quiet", "--branch", self._branches[number][1], self._clone_url(account), ".")
            git(clone, "revert", "--no-edit", "HEAD")
            git(clone, "push", "--quiet")
            head = git(clone, "rev-parse", "HEAD")
        until(lambda: self.head(number) == head)
        return head

    def push_to_base(self, files: dict[str, str]) -> str:
        return self._push_with_git(OWNER, "main", files)

    def drop_base_head(self) -> None:
        with tempfile.TemporaryDirectory() as name:
            git(Path(name), "clone", "--quiet", self._clone_url(OWNER), ".")
            git(Path(name), "push", "--quiet", "--force", "origin", "HEAD~:main")

    def _clone_url(self, account: str) -> str:
        return f"{self.gitea.url.replace('//', f'//{account}:{PASSWORD}@')}/{self.name}.git"

    def _push_with_git(self, account: str, branch: str, files: dict[str, str]) -> str:
        with tempfile.TemporaryDirectory() as name:
            clone = Path(name)
            git(clone, "clone", "--quiet", self._clone_url(account), ".")
            for path, text in files.items():
                (clone / path).parent.mkdir(exist_ok=True)
                (clone / path).write_text(text)
            git(clone, "add", "--all")
            git(clone, "commit", "--quiet", "-m", f"Direct change {next(self.gitea.numbers)}")
            git(clone, "push", "--quiet", "--force-with-lease", "origin", f"HEAD:refs/heads/{branch}")
            return git(clone, "rev-parse", "HEAD")

    def _await_last_push(self, number: int) -> None:
        """Gitea loses track of a push that follows before it has processed the last one."""
        until(lambda: self.head(number) in str(self._list_activity()))
        until(lambda: self.head(number) in str(self.call(OWNER, "GET", f"/issues/{number}/timeline")))

    def _list_activity(self) -> list[Any]:
        pages = (self.call(OWNER, "GET", f"/activities/feeds?page={number}") for number in count(1))
        return list(takewhile(bool, pages))

    def forget_push(self, _number: int, head: str) -> None:
        with closing(sqlite3.connect(self.gitea.home / "gitea.db", timeout=60)) as database, database:
            database.execute("DELETE FROM comment WHERE instr(content, ?)", (head,))

    def _commit(self, account: str, source: str, path: str, text: str, **options: Any) -> str:
        options["content"] = b64encode(text.encode()).decode()
        method = "POST"
        if source == self.name and (replaced := self.git("ls-tree", options["branch"], path).split()):
            method = "PUT"
            options["sha"] = replaced[2]
        return self.gitea.call(account, method, f"/repos/{source}/contents/{path}", **options)["commit"]["sha"]

    def review(self, number: int, account: str = "reviewer", *, approves: bool = True) -> None:
        event = "APPROVED" if approves else "REQUEST_CHANGES"
        self.call(account, "POST", f"/pulls/{number}/reviews", event=event, body="Reviewed")

    def comment(self, number: int, account: str, body: str, path: str = "") -> None:
        """With a `path`, comment on that file's first line."""
        if not path:
            self.call(account, "POST", f"/issues/{number}/comments", body=body)
            return
        comments = [{"path": path, "new_position": 1, "body": body}]
        self.call(account, "POST", f"/pulls/{number}/reviews", event="COMMENT", comments=comments)

    def answers(self, number: int) -> list[str]:
        comments = self.call(OWNER, "GET", f"/issues/{number}/comments")
        return [each["body"] for each in comments if each["user"]["login"] == "merger"]

    def set_draft(self, number: int, is_draft: bool) -> None:
        self.call(OWNER, "PATCH", f"/pulls/{number}", title="WIP: Change" if is_draft else "Change")

    def dismiss(self, number: int, review: int) -> None:
        self.call(OWNER, "POST", f"/pulls/{number}/reviews/{review}/dismissals", message="No")

    def demote(self, account: str) -> None:
        self.gitea.call(OWNER, "DELETE", f"{self._teams['write']}/members/{account}")
        self.call(OWNER, "PUT", f"/collaborators/{account}", permission="read")

    def schedule_merge(self, number: int) -> None:
        """Turn on Gitea's own auto-merge. It refuses while it is checking for conflicts."""
        url = f"{self.gitea.url}/api/v1/repos/{self.name}/pulls/{number}/merge"
        request = {"Do": "squash", "merge_when_checks_succeed": True}
        until(lambda: self.gitea.http.post(url, json=request, auth=("bot", PASSWORD)).is_success)

    def cancel_merge(self, number: int) -> None:
        self.call("bot", "DELETE", f"/pulls/{number}/merge")

    def unlabel(self, number: int) -> None:
        self.call(OWNER, "DELETE", f"/issues/{number}/labels/{self._label}")

    def retarget(self, number: int, base: str) -> None:
        if not self.git("branch", "--list", base):
            self.call(OWNER, "POST", "/branches", new_branch_name=base)
        self.call(OWNER, "PATCH", f"/pulls/{number}", base=base)

    def require(self, check: str) -> None:
        self.protect(enable_status_check=True, status_check_contexts=[check])

    def protect(self, **rules: Any) -> None:
        self.call(OWNER, "POST", "/branch_protections", rule_name="main", **rules)

    def set_status(self, commit: str, name: str, state: str, url: str = "") -> None:
        self.call(OWNER, "POST", f"/statuses/{commit}", context=name, state=state, target_url=url)

    def run_ci(self) -> None:
        heads = self.git("for-each-ref", "--format=%(objectname)", "refs/pull", "refs/heads/topic", "refs/heads/main")
        for commit in set(heads.split()) - self._tested:
            self._tested.add(commit)
            failures = self.failures(commit)
            for name in ("lint", "test"):
                self.set_status(commit, name, "failure" if name in failures else "success")

    def failures(self, commit: str) -> list[str]:
        lines = self.git("grep", "-h", "", commit).splitlines()
        ports = [line for line in lines if line.startswith("port")]
        failed = {"lint": any(line.endswith(" ") for line in lines), "test": len(set(ports)) < len(ports)}
        return [name for name in failed if failed[name]]

    def head(self, number: int) -> str:
        return self.git("rev-parse", f"refs/pull/{number}/head").strip()

    def own_commits(self, number: int) -> list[str]:
        """Return the first word of each commit that rmctl has pushed to a pull request."""
        log = self.git("log", "--reverse", "--first-parent", "--committer=rmctl", "--format=%s", self.head(number))
        return [subject.split()[0] for subject in log.splitlines()]

    def merged(self) -> list[int]:
        """Return the pull request of each merge into the base, after checking that its commit passes CI."""
        commits = self.git("log", "--reverse", "--grep=(#[0-9]*)$", "--format=%H %s", "main").splitlines()
        assert [commit for commit in commits if self.failures(commit.split()[0])] == []
        return [int(commit.rpartition("#")[2].rstrip(")")) for commit in commits]

    def git(self, *args: str) -> str:
        directory = self.gitea.home / "repositories" / f"{self.name}.git"
        return subprocess.check_output(["git", f"--git-dir={directory}", *args], text=True)
