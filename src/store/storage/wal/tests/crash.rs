//! Model-based crash tests. After a power failure at any write boundary, the WAL must hold a prefix
//! of the submitted requests that includes every acknowledged one.

use kelson_base::tunable::test_size;
use proptest::prelude::*;

use super::*;
use crate::storage::fs::Faults;

/// One operation in a test script.
#[derive(Clone, Debug)]
enum Step {
    /// Appends this many entries with this payload size.
    Append(u64, usize),
    Vote,
    CommitHint,
    /// Removes this many entries from the end.
    Truncate(u64),
    /// Purges all but this many entries.
    Purge(u64),
    /// Purges past the end, as after installing a snapshot.
    PurgePastEnd(u64),
    /// Submits several steps without waiting between them.
    Batch(Vec<Step>),
    /// Rotates the data key, if the WAL is encrypted.
    Rekey,
    Reopen,
}

/// The expected contents of a WAL.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Model {
    first: u64,
    entries: Vec<LogEntry>,
    purged: Option<Bytes>,
    vote: Option<Bytes>,
}

/// Every state that the model has passed through. `acked` is the index of the last acknowledged
/// one.
#[derive(Default)]
struct History {
    states: Vec<Model>,
    acked: usize,
    hints: Vec<Bytes>,
    term: u64,
}

impl Model {
    fn next(&self) -> u64 {
        self.first + self.entries.len() as u64
    }
}

impl History {
    fn new() -> Self {
        Self { states: vec![Model::default()], hints: vec![Bytes::new()], ..Self::default() }
    }

    fn last(&self) -> &Model {
        self.states.last().unwrap()
    }

    fn push(&mut self, change: impl FnOnce(&mut Model)) {
        let mut next = self.last().clone();
        change(&mut next);
        self.states.push(next);
    }

    /// Applies a step to the model, one entry at a time, and returns the matching WAL request.
    fn plan(&mut self, step: &Step) -> Option<Request> {
        self.term += 1;
        let term = self.term;
        match step {
            Step::Append(count, bytes) => {
                let next = self.last().next();
                let entries: Vec<_> = (next..next + count).map(|index| entry(index, term, *bytes)).collect();
                for entry in &entries {
                    self.push(|model| model.entries.push(entry.clone()));
                }
                Some(Request::Append(entries, 0))
            }
            Step::Vote => {
                let vote = Bytes::from(format!("vote {term}"));
                self.push(|model| model.vote = Some(vote.clone()));
                Some(Request::Vote(vote))
            }
            Step::Truncate(count) => {
                let from = self.last().next().saturating_sub(*count).max(self.last().first);
                self.push(|model| model.entries.truncate((from - model.first) as usize));
                Some(Request::Truncate(from))
            }
            Step::Purge(keep) => {
                let first = self.last().next().saturating_sub(*keep);
                (first > self.last().first).then(|| self.purge_before(first))
            }
            Step::PurgePastEnd(ahead) => Some(self.purge_before(self.last().next() + ahead + 1)),
            Step::Rekey => Some(Request::Rekey),
            Step::CommitHint | Step::Batch(_) | Step::Reopen => None,
        }
    }

    fn purge_before(&mut self, first: u64) -> Request {
        let id = Bytes::from(format!("purged {}", first - 1));
        self.push(|model| {
            model.entries.drain(..((first - model.first) as usize).min(model.entries.len()));
            model.first = first;
            model.purged = Some(id.clone());
        });
        Request::Purge(first - 1, id)
    }

    /// Opens the WAL and returns it with the index of the model state that it matches. The error
    /// describes the lost data.
    fn check(&self, disk: &SimDisk, options: &WalOptions) -> Result<(Wal, usize), String> {
        // `kelson recover` must not distrust a member's own WAL, unless a torn write has lost a record.
        if let Ok(salvaged) = salvage::salvage(disk, dir(), u64::MAX, None)
            && salvaged.corruption.is_empty()
            && salvaged.gaps.iter().any(|gap| gap.overlap.is_some())
        {
            return Err(format!("the WAL overlaps itself: {:?}", salvaged.gaps));
        }
        let (wal, recovered) = open_with(disk, options.clone()).map_err(|error| error.to_string())?;
        let actual = Model {
            first: recovered.first_index,
            entries: all_entries(&wal),
            purged: recovered.purged.clone(),
            vote: recovered.vote.clone(),
        };
        if actual.entries.last().map(|last| (last.index, last.term)) != recovered.last {
            return Err(format!("{:?} is not the last entry of {actual:?}", recovered.last));
        }
        let Some(state) = self.states[self.acked..].iter().rposition(|state| *state == actual) else {
            return Err(format!("acknowledged: {:?}\nrecovered: {actual:?}", self.states[self.acked]));
        };
        match &recovered.committed {
            Some(hint) if !self.hints.contains(hint) => Err(format!("recovered commit hint {hint:?} was never saved")),
            _ => Ok((wal, self.acked + state)),
        }
    }
}

/// Runs the steps until one fails, and tracks the last acknowledged state.
fn run(disk: &SimDisk, options: &WalOptions, steps: &[Step], history: &mut History) {
    let Ok((mut wal, _)) = open_with(disk, options.clone()) else { return };
    for step in steps {
        match step {
            Step::Reopen => {
                drop(wal);
                let Ok((reopened, _)) = open_with(disk, options.clone()) else { return };
                wal = reopened;
            }
            Step::CommitHint => {
                let hint = Bytes::from(format!("hint {}", history.states.len()));
                history.hints.push(hint.clone());
                wal.save_committed(hint);
            }
            step => {
                if let (Step::Rekey, Some(cipher)) = (step, &options.cipher) {
                    cipher.force_rotation();
                }
                let steps = if let Step::Batch(steps) = step { steps } else { std::slice::from_ref(step) };
                let (sender, receiver) = sync_channel(steps.len());
                for step in steps {
                    if let Some(request) = history.plan(step) {
                        let (sender, reached) = (sender.clone(), history.states.len() - 1);
                        submit(&wal, request, Box::new(move |result| sender.send(result.map(|()| reached)).unwrap()));
                    }
                }
                drop(sender);
                for result in receiver {
                    match result {
                        Ok(reached) => history.acked = reached,
                        Err(_) => return,
                    }
                }
            }
        }
    }
}

fn submit(wal: &Wal, request: Request, done: Completion) {
    match request {
        Request::Append(entries, _) => wal.append(entries, done),
        Request::Vote(vote) => wal.save_vote(vote, done),
        Request::Truncate(from) => wal.truncate_after(from.checked_sub(1), done),
        Request::Purge(index, id) => wal.purge(index, id, done),
        Request::Rekey => wal.rekey(done),
        Request::TrimSpares => wal.submit(done, |_| Request::TrimSpares),
    }
}

/// Runs the steps, crashes, checks recovery, and then checks that the WAL is still usable. Returns
/// true if the power failed before the script finished.
fn check_crash(steps: &[Step], options: &WalOptions, faults: Faults, keep: f64, seed: u64) -> Result<bool, String> {
    check_crash_with_failed_sync(steps, options, faults, keep, seed, None)
}

/// Like [`check_crash`], but sync number `failing_sync` fails during the first recovery.
fn check_crash_with_failed_sync(
    steps: &[Step],
    options: &WalOptions,
    faults: Faults,
    keep: f64,
    seed: u64,
    failing_sync: Option<u64>,
) -> Result<bool, String> {
    let disk = new_disk();
    let mut history = History::new();
    let before = disk.boundaries();
    let power_off_after = faults.power_off_after.unwrap_or(u64::MAX);
    disk.set_faults(faults.clone());
    run(&disk, options, steps, &mut history);
    let reached = disk.boundaries() - before > power_off_after;
    disk.crash(keep, seed);
    if failing_sync.is_some() {
        disk.set_faults(Faults { fail_sync_after: failing_sync, ..Faults::default() });
        drop(open_with(&disk, options.clone()));
    }
    disk.set_faults(Faults { fake_sync: faults.fake_sync, ..Faults::default() });
    let (wal, state_index) = history.check(&disk, options)?;
    // The recovered state now counts as acknowledged and must survive a second crash.
    history.states.truncate(state_index + 1);
    history.acked = state_index;
    drop(wal);
    run(&disk, options, &[Step::Append(3, 700), Step::Vote, Step::Reopen, Step::Append(20, 700)], &mut history);
    disk.crash(keep, seed);
    history.check(&disk, options)?;
    Ok(reached)
}

/// Returns a script that spans a dozen segments and covers recycling, votes, truncation, purging
/// and reopening.
fn script() -> Vec<Step> {
    use Step::*;
    vec![
        Vote,
        Append(1, 10),
        Append(5, 1_000),
        CommitHint,
        Rekey,
        Append(8, 1_500),
        Batch(vec![Append(2, 100), Vote, Append(3, 2_000), Truncate(4), Append(2, 50)]),
        Reopen,
        Append(20, 900),
        Rekey,
        Purge(5),
        CommitHint,
        Batch(vec![Append(9, 1_200), Truncate(3), Append(9, 1_300), Purge(8), Vote]),
        Append(1, 9_000),
        Append(2, 30_000),
        Truncate(1),
        Purge(0),
        Append(15, 1_100),
        PurgePastEnd(7),
        Append(15, 1_100),
        Reopen,
        Vote,
        Append(1, 1),
    ]
}

/// Cuts the power at every `stride`-th write boundary, until the script finishes without reaching
/// the cut.
fn check_all_crash_points(options: &WalOptions, stride: usize, crash_modes: &[(f64, u64)]) {
    for boundary in (0..).step_by(stride) {
        let mut reached = false;
        // The short form tries every boundary too, but with half of the modes, in rotation.
        let modes = crash_modes.iter().cycle().skip(boundary as usize / stride);
        for (keep, seeds) in modes.take(test_size(crash_modes.len().div_ceil(2), crash_modes.len())) {
            for seed in 0..test_size(1, *seeds) {
                let seed = seed * 1_000 + boundary;
                let faults = Faults { power_off_after: Some(boundary), ..Faults::default() };
                match check_crash(&script(), options, faults, *keep, seed) {
                    Ok(was_cut) => reached |= was_cut,
                    Err(loss) => panic!("boundary {boundary}, keep {keep}, seed {seed}: {loss}"),
                }
            }
        }
        if !reached {
            assert!(boundary > 60, "the script is too short to prove anything: {boundary}");
            return;
        }
    }
}

const CRASH_MODES: [(f64, u64); 4] = [(0.0, 1), (1.0, 1), (0.5, 3), (0.9, 1)];

#[test]
fn acknowledged_data_survives_a_power_cut_at_any_boundary() {
    check_all_crash_points(&options(), 1, &CRASH_MODES);
}

#[test]
fn acknowledged_data_survives_with_preallocation_and_idle_writes() {
    let options = WalOptions { preallocate: true, idle_delay: Duration::ZERO, ..options() };
    check_all_crash_points(&options, 2, &CRASH_MODES);
}

#[test]
fn acknowledged_data_survives_with_key_rotation() {
    enable_encryption();
    check_all_crash_points(&WalOptions { preallocate: true, ..options() }, 3, &CRASH_MODES);
}

#[test]
fn a_power_cut_never_leaves_the_watermark_ahead_of_the_wal() {
    check_all_crash_points(&super::lost_tail::with_watermark(), 1, &CRASH_MODES);
}

#[test]
fn acknowledged_data_survives_with_segment_indexes() {
    check_all_crash_points(&indexed_options(), 1, &CRASH_MODES);
}

/// Returns options that load all but the last three segments from their indexes.
fn indexed_options() -> WalOptions {
    WalOptions { indexed_scan_min_bytes: Some(0), ..options() }
}

#[test]
fn acknowledged_data_survives_a_failed_sync_during_recovery() {
    for boundary in 10..90 {
        for failing_sync in 0..3 {
            let faults = Faults { power_off_after: Some(boundary), ..Faults::default() };
            let (keep, seed) = (0.5, boundary + 1_000 * failing_sync);
            if let Err(loss) =
                check_crash_with_failed_sync(&script(), &options(), faults, keep, seed, Some(failing_sync))
            {
                panic!("boundary {boundary}, failing sync {failing_sync}: {loss}");
            }
        }
    }
}

#[test]
fn wal_opens_after_a_power_cut_without_fsync() {
    let options = WalOptions { unsafe_no_fsync: true, ..options() };
    for boundary in 0..80 {
        let disk = new_disk();
        disk.set_faults(Faults { power_off_after: Some(boundary), ..Faults::default() });
        let mut history = History::new();
        run(&disk, &options, &script(), &mut history);
        disk.crash(0.5, boundary);
        history.acked = 0;
        if let Err(loss) = history.check(&disk, &options) {
            panic!("boundary {boundary}: {loss}");
        }
    }
}

#[test]
fn harness_detects_a_disk_that_ignores_syncs() {
    let losses = (10..60).filter(|boundary| {
        let faults = Faults { power_off_after: Some(*boundary), fake_sync: true, ..Faults::default() };
        check_crash(&script(), &options(), faults, 0.5, *boundary).is_err()
    });
    assert!(losses.count() > 20, "the harness does not detect lost acknowledged entries");
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let one = prop_oneof![
        4 => (1..12_u64, 1..3_000_usize).prop_map(|(count, bytes)| Step::Append(count, bytes)),
        1 => (1..3_u64, 5_000..40_000_usize).prop_map(|(count, bytes)| Step::Append(count, bytes)),
        2 => Just(Step::Vote),
        1 => Just(Step::CommitHint),
        2 => (0..9_u64).prop_map(Step::Truncate),
        2 => (0..20_u64).prop_map(Step::Purge),
        1 => (0..5_u64).prop_map(Step::PurgePastEnd),
    ];
    let batch = proptest::collection::vec(one.clone(), 1..6).prop_map(|steps| {
        let queued = |step: &Step| !matches!(step, Step::CommitHint);
        Step::Batch(steps.into_iter().filter(queued).collect())
    });
    proptest::collection::vec(prop_oneof![5 => one, 2 => batch, 1 => Just(Step::Reopen)], 1..40)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn any_script_agrees_with_the_model(steps in steps()) {
        let (disk, mut history) = (new_disk(), History::new());
        run(&disk, &options(), &steps, &mut history);
        prop_assert_eq!(history.acked, history.states.len() - 1);
        prop_assert!(history.check(&disk, &options()).is_ok());
    }

    #[test]
    fn any_script_agrees_with_the_model_with_segment_indexes(steps in steps()) {
        let (disk, mut history) = (new_disk(), History::new());
        run(&disk, &indexed_options(), &steps, &mut history);
        prop_assert_eq!(history.acked, history.states.len() - 1);
        prop_assert!(history.check(&disk, &indexed_options()).is_ok());
    }

    #[test]
    fn any_script_survives_a_power_cut(steps in steps(), boundary in 0..120_u64, keep in 0.0..1.0, seed: u64) {
        let faults = Faults { power_off_after: Some(boundary), ..Faults::default() };
        if let Err(loss) = check_crash(&steps, &options(), faults, keep, seed) {
            prop_assert!(false, "{}", loss);
        }
    }

    #[test]
    fn any_script_survives_a_failed_sync_or_write(steps in steps(), fail in 0..60_u64, sync: bool, keep in 0.0..1.0, seed: u64) {
        let fail = Some(fail);
        let faults = if sync {
            Faults { fail_sync_after: fail, ..Faults::default() }
        } else {
            Faults { fail_write_after: fail, ..Faults::default() }
        };
        if let Err(loss) = check_crash(&steps, &options(), faults, keep, seed) {
            prop_assert!(false, "{}", loss);
        }
    }
}
