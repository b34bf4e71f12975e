"""A restore from continuous backups in a distant bucket, against a restore of the base backup alone."""

import shutil
import urllib.request
from pathlib import Path

from .. import bucket, host
from ..results import MEMORY, TIME, Samples
from ..trial import Trial

KEYS = 1_000_000
VALUES = "--pod-like --value-bytes 1900"
SEGMENTS = 4000
DELAY_SECONDS = 0.05
COPY_BYTES = 1 << 20


def write_backup(trial: Trial, store: Path) -> None:
    keys = trial.scaled(KEYS)
    with trial.members(1) as (member,):
        member.start()
        trial.fill(member, keys, VALUES)
        member.stop()
        member.flags = [f"--backup-dir={store}", "--backup-log-interval=10ms"]
        member.timeout_seconds = host.COMMAND_TIMEOUT_SECONDS
        member.start()
        member.wait(lambda: any(store.glob("*/base-*.db")))
        while len(list(store.glob("*/log-*"))) < trial.scaled(SEGMENTS):
            trial.load(member, f"put --keys {keys} {VALUES} --clients 16 --rate 1000 --warm-up 0 --seconds 1")
        member.stop()


def download(url: str, file: Path) -> None:
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with direct.open(url) as response, file.open("wb") as out:
        shutil.copyfileobj(response, out, COPY_BYTES)


def from_bucket(trial: Trial) -> Samples:
    if trial.server != "kelson":
        return
    store = trial.directory / "backups"
    target = trial.directory / "restored"
    file = trial.directory / "base.db"
    write_backup(trial, store)
    (base,) = store.glob("*/base-*.db")
    with bucket.serving(store, DELAY_SECONDS) as endpoint:
        download_seconds = host.timed(lambda: download(f"{endpoint}/{bucket.NAME}/{base.relative_to(store)}", file))
        seconds, _ = host.run_measured(trial.binary, "restore", file, f"--data-dir={target}")
        yield TIME, "Download and restore of the base backup alone", download_seconds + seconds
        file.unlink()
        shutil.rmtree(target)
        variables = [f"AWS_ENDPOINT_URL={endpoint}", "AWS_ACCESS_KEY_ID=dummy", "AWS_SECRET_ACCESS_KEY=dummy"]
        restore = [str(trial.binary), "restore", f"--from=s3://{bucket.NAME}", f"--data-dir={target}"]
        seconds, peak_mb = host.run_measured("env", "-i", *variables, *restore)
        yield TIME, f"`restore --from`, with {trial.scaled(SEGMENTS):,} segments", seconds
        yield MEMORY, "Anonymous peak of `restore --from`", peak_mb
    shutil.rmtree(target)
    shutil.rmtree(store)
