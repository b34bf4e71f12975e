//! Runs the example programs as their README does.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Duration;

use kelson::testing::Port;

use crate::Result;

/// Only a failing test waits this long.
const TIMEOUT: Duration = Duration::from_secs(120);

#[test]
fn counter_survives_restarts() -> Result {
    let dir = tempfile::tempdir()?;
    for run in 1..=3 {
        let output = Command::new(env!("CARGO_BIN_EXE_counter")).arg(dir.path().join("data")).output()?;
        assert!(output.status.success(), "{output:?}");
        assert_eq!(String::from_utf8(output.stdout)?, format!("run {run}\n"));
    }
    Ok(())
}

/// A process that is killed on drop.
struct Replica(Child);

impl Drop for Replica {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

#[test]
fn replicas_replace_a_killed_leader() -> Result {
    let dir = tempfile::tempdir()?;
    let ports = ["a", "b", "c"].map(|name| (name, Port::reserve().unwrap()));
    let members = ports.each_ref().map(|(name, port)| format!("{name}=http://127.0.0.1:{}", port.number())).join(",");
    let (sender, lines) = sync_channel(64);
    let mut replicas = BTreeMap::new();
    for &(name, _) in &ports {
        let mut command = Command::new(env!("CARGO_BIN_EXE_replica"));
        let mut child = command.arg(name).arg(dir.path().join(name)).arg(&members).stdout(Stdio::piped()).spawn()?;
        let (output, sender) = (BufReader::new(child.stdout.take().unwrap()), sender.clone());
        std::thread::spawn(move || output.lines().try_for_each(|line| sender.send((name, line.unwrap()))));
        replicas.insert(name, Replica(child));
    }
    let first = agreed_primary(&lines, &replicas)?;
    replicas.remove(first);
    assert_ne!(agreed_primary(&lines, &replicas)?, first);
    Ok(())
}

/// Reads output until all running replicas have reported the same running primary.
fn agreed_primary<'a>(lines: &Receiver<(&'a str, String)>, replicas: &BTreeMap<&'a str, Replica>) -> Result<&'a str> {
    let mut reported = BTreeMap::<&str, String>::new();
    loop {
        let (name, line) = lines.recv_timeout(TIMEOUT)?;
        println!("{name}: {line}");
        let Some(primary) = line.strip_prefix("config/primary = ") else { continue };
        reported.insert(name, primary.to_owned());
        if replicas.keys().all(|name| reported.get(name).is_some_and(|other| other == primary))
            && let Some(primary) = replicas.keys().copied().find(|&name| name == primary)
        {
            return Ok(primary);
        }
    }
}
