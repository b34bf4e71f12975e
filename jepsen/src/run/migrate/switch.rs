//! The switch: the clients connect to `kelson migrate`, which moves them to the target and back.

use std::time::{Duration, Instant};

use super::clients::OPERATOR_NODE;
use super::fixture::{FENCE, Fixture, SIDE_NAMES, SOURCE, TARGET, Wait, is_refusal};
use super::side::MEMBERS;
use crate::check::migration::CUTOVER;
use crate::history::op::{Outcome, Request};
use crate::nemesis::PROBE_KEY;
use crate::target::ServerFailed;

/// The fault window in which `kelson migrate` is killed during a switch.
pub const KILL_SWITCH: &str = "kill-switch";
/// Lets a switch succeed on a busy host.
const HOLD_TIMEOUT: &str = "--hold-timeout=5s";
/// The harness itself probes both sides directly during a switch.
const DIRECT_CLIENTS: &str = "--allow-direct-clients";
/// A switch may go back or find the copy not ready, so it is tried this many times.
const ATTEMPTS_MAX: usize = 20;
/// Upper bound of the delay between two attempts.
const RETRY_MS_MAX: u64 = 2000;
/// Time for which both sides may refuse writes after a switch or a restart.
const REFUSAL_MAX: Duration = Duration::from_secs(60);

/// Switches to the target and back twice: first undisturbed, and then with a kill in each switch.
pub async fn there_and_back(fixture: &mut Fixture) -> anyhow::Result<()> {
    fixture.restore(true).await?;
    fixture.start_side(TARGET).await?;
    let proxy = fixture.free_address()?;
    fixture.metrics = Some(fixture.free_address()?);
    fixture.replicator_arguments = vec![
        "migrate".into(),
        format!("--from={}", fixture.sides[SOURCE].urls(MEMBERS)),
        format!("--to={}", fixture.sides[TARGET].urls(MEMBERS)),
        format!("--listen-addr={proxy}"),
        state_dir_flag(fixture),
        "--verify-interval=5s".into(),
    ];
    fixture.replicator_arguments.extend(FENCE.map(String::from));
    fixture.start_replicator()?;
    fixture.catch_up().await?;
    fixture.router.route(vec![proxy]);
    let mut was_late = false;
    for is_interrupted in [false, true] {
        for side in [TARGET, SOURCE] {
            if is_interrupted {
                fixture.kill_member(side).await?;
            } else {
                fixture.restart_replicator().await?;
                fixture.advance().await?;
            }
            fixture.wait_for_expiry().await?;
            fixture.catch_up().await?;
            let window = fixture.windows.open(CUTOVER, &[]);
            if is_interrupted {
                was_late = interrupt_switch(fixture, side, was_late).await?;
            }
            switch(fixture, side).await?;
            fixture.windows.close(window, format!("only the {} takes writes", SIDE_NAMES[side]));
            fixture.exercise(side).await?;
            expect_writable(fixture, side).await?;
        }
    }
    Ok(())
}

fn state_dir_flag(fixture: &Fixture) -> String {
    format!("--state-dir={}", fixture.temporary("state").display())
}

fn switch_arguments(fixture: &Fixture, side: usize) -> Vec<String> {
    let mut arguments = vec![
        "migrate".into(),
        state_dir_flag(fixture),
        format!("--switch-to={}", SIDE_NAMES[side]),
        HOLD_TIMEOUT.into(),
    ];
    arguments.extend(fixture.kelson.has_flag(&["migrate"], DIRECT_CLIENTS).then(|| DIRECT_CLIENTS.to_owned()));
    arguments
}

async fn switch(fixture: &mut Fixture, side: usize) -> anyhow::Result<()> {
    let mut log = String::new();
    for _ in 0..ATTEMPTS_MAX {
        let mut command = fixture.spawn(&switch_arguments(fixture, side))?;
        if fixture.succeeds(&mut command).await? {
            return expect_writable(fixture, side).await;
        }
        log = command.log_tail();
        writable_side(fixture).await?;
        fixture.pause(RETRY_MS_MAX).await?;
    }
    anyhow::bail!("the switch to the {} was refused {ATTEMPTS_MAX} times: {log}", SIDE_NAMES[side])
}

/// Kills `kelson migrate` after it has frozen the old side, and restarts it. Returns true if the
/// kill came after the switch had ended. If the previous one `was_late`, this one is sent at once.
async fn interrupt_switch(fixture: &mut Fixture, side: usize, was_late: bool) -> anyhow::Result<bool> {
    let old = if side == TARGET { SOURCE } else { TARGET };
    let arguments = switch_arguments(fixture, side);
    let mut command = fixture.spawn(&arguments)?;
    let wait = Wait::until("a switch freezes the old side");
    while !fixture.is_fenced(old).await {
        if command.ended()?.is_some() {
            fixture.pause(RETRY_MS_MAX).await?;
            command = fixture.spawn(&arguments)?;
        }
        fixture.tick(&wait).await?;
    }
    // Short delays hit the hold on a fast host, and long ones reach its last steps on a slow host.
    let limit_ms = if was_late { 1 } else { *fixture.rng.pick(&[1, 30, 200]) };
    fixture.pause(limit_ms).await?;
    let window = fixture.windows.open(KILL_SWITCH, &[]);
    let is_switching = command.ended()?.is_none();
    fixture.kill_replicator()?;
    command.kill(|| ())?;
    // Until the restart, it is correct for both sides to refuse writes.
    probe_sides(fixture).await?;
    fixture.start_replicator()?;
    fixture.advance().await?;
    let writable = writable_side(fixture).await?;
    let evidence =
        format!("after a kill in the switch to the {}, the {} serves", SIDE_NAMES[side], SIDE_NAMES[writable]);
    fixture.windows.close_with(window, evidence, is_switching.into());
    Ok(!is_switching)
}

async fn expect_writable(fixture: &mut Fixture, side: usize) -> anyhow::Result<()> {
    if writable_side(fixture).await? != side {
        let text = format!("the switch to the {} succeeded, but the other side takes the writes", SIDE_NAMES[side]);
        return Err(ServerFailed(text).into());
    }
    Ok(())
}

/// Waits until one side takes a direct write and the other refuses it, and returns the former.
async fn writable_side(fixture: &mut Fixture) -> anyhow::Result<usize> {
    let started = Instant::now();
    let wait = Wait::until("exactly one side takes direct writes");
    loop {
        match probe_sides(fixture).await? {
            [Some(true), Some(false)] => return Ok(SOURCE),
            [Some(false), Some(true)] => return Ok(TARGET),
            [Some(false), Some(false)] if started.elapsed() > REFUSAL_MAX => {
                return Err(ServerFailed("both sides refuse direct writes".into()).into());
            }
            _ => fixture.tick(&wait).await?,
        }
    }
}

/// Calls [`takes_write`] for both sides. Fails if both take writes.
async fn probe_sides(fixture: &Fixture) -> anyhow::Result<[Option<bool>; 2]> {
    let results = [takes_write(fixture, SOURCE).await, takes_write(fixture, TARGET).await];
    // The third write rules out a switch between the first two.
    if results == [Some(true); 2] && takes_write(fixture, SOURCE).await == Some(true) {
        return Err(ServerFailed("both sides take direct writes".into()).into());
    }
    Ok(results)
}

/// Returns true if a member of a side takes a put, false if all refuse it, and otherwise `None`.
async fn takes_write(fixture: &Fixture, side: usize) -> Option<bool> {
    let mut result = Some(false);
    for member in &fixture.sides[side].members {
        // Values are unique, so that each change maps to exactly one request.
        let put = Request::put(PROBE_KEY, format!("direct {}", fixture.windows.requests().len()));
        match fixture.windows.send(&member.client, OPERATOR_NODE, put).await {
            Outcome::Ok { .. } => return Some(true),
            outcome if is_refusal(&outcome) => {}
            _ => result = None,
        }
    }
    result
}
