//! The fuzzing loop: repeatedly mutates seed and corpus inputs and feeds them to a target.
//!
//! The seed and iteration count determine the inputs, so `cargo test` behaves the same everywhere.
//! There is no coverage feedback. Instead, an input that produces a new kind of outcome is kept and
//! mutated further.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::os::unix::fs::FileExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, Once, PoisonError};
use std::time::Duration;

use kelson_base::clock::Clock;
use test_support::random::Random;

use super::mutate;

/// The seed of a plain `cargo test`.
const SEED: u64 = 1;
/// Maximum number of mutations applied to one input.
const MUTATIONS_MAX: usize = 4;
/// Maximum number of inputs kept for producing a new outcome.
const KEPT_MAX: usize = 512;
/// Number of distinct findings after which a target stops.
const FINDINGS_MAX: usize = 8;
/// Maximum number of attempts to shrink a failing input.
const SHRINKS_MAX: usize = 2000;
/// Limit on how much one input may raise the peak address space. A new thread's heap alone reserves
/// 64 MiB.
const MEMORY_BYTES_MAX: u64 = 384 << 20;
/// Maximum number of files that one run adds to a corpus.
const CORPUS_FILES_MAX: usize = 40;
/// A run with at least this many inputs must have both accepted and rejected some. A timed run may
/// have fewer.
const SIGNIFICANT_INPUTS: u64 = 100;
/// Interval between progress lines in a timed run.
const PROGRESS: Duration = Duration::from_secs(20);

/// The outcome of one input. Numbers and names in the text are ignored when comparing outcomes.
pub enum Verdict {
    /// The input was accepted. The text classifies the result.
    Accepted(String),
    /// The input was rejected with this message.
    Refused(String),
}

impl Verdict {
    /// Converts a result into a verdict that carries the error's message.
    pub fn of<T>(result: Result<T, impl std::fmt::Display>) -> Self {
        match result {
            Ok(_) => Self::Accepted(String::new()),
            Err(error) => Self::Refused(error.to_string()),
        }
    }

    fn kind(&self) -> String {
        let (word, text) = match self {
            Self::Accepted(text) => ("accepted", text),
            Self::Refused(text) => ("refused", text),
        };
        // Drop quoted text and everything after the second colon, because both echo the input.
        let own = text.split('"').step_by(2).flat_map(|part| part.split(": ").take(2));
        let letters = own.flat_map(str::chars).filter(|c| c.is_ascii_alphabetic() || *c == ' ').take(60);
        format!("{word} {}", letters.collect::<String>())
    }
}

/// A consumer of external input. The fuzzer reports excessive memory use and a panic on any thread.
/// The target asserts all other invariants itself.
pub trait Target {
    /// Name of the test and of its corpus directory.
    const NAME: &'static str;
    /// Number of mutated inputs in a plain `cargo test`.
    const ITERATIONS: u64;
    /// Path fragments of code that may panic because kelson catches the panic.
    const MAY_PANIC: &'static [&'static str] = &[];

    /// Returns valid inputs, and others that random mutation is unlikely to find.
    fn seeds(&mut self) -> Vec<Vec<u8>>;

    /// Applies one small mutation to `input`, possibly splicing in parts of `other`.
    fn mutate(&mut self, input: &mut Vec<u8>, other: &[u8], random: &mut Random) {
        mutate::bytes(input, other, random);
    }

    /// Runs one input.
    fn run(&mut self, input: &[u8]) -> Verdict;
}

/// The stopping condition of a run.
enum Budget {
    Iterations(u64),
    Until(Duration),
}

/// Counters for the progress line and the final assertions.
#[derive(Default)]
struct Counts {
    inputs: u64,
    accepted: u64,
    refused: u64,
}

/// Fuzzes a target, configured by the environment variables described in `tests/fuzz/main.rs`.
pub fn fuzz<T: Target>(make: impl FnOnce() -> T) {
    let mut run = Run::new(make);
    let clock = Clock::system();
    if let Some(path) = std::env::var_os("KELSON_FUZZ_INPUT") {
        return run.reproduce(Path::new(&path));
    }
    let seed = number("KELSON_FUZZ_SEED").unwrap_or(SEED);
    let budget = match number("KELSON_FUZZ_SECONDS") {
        Some(seconds) => Budget::Until(Duration::from_secs(seconds) / selected_targets()),
        None => Budget::Iterations(T::ITERATIONS),
    };
    let mut random = Random::new(seed ^ u64::from(crc32fast::hash(T::NAME.as_bytes())));
    run.start();
    let mut output = Duration::ZERO;
    loop {
        let goes_on = match budget {
            Budget::Iterations(count) => run.counts.inputs < count,
            Budget::Until(end) => clock.now() < end,
        };
        if !goes_on || run.findings.len() >= FINDINGS_MAX {
            break;
        }
        run.step(&mut random);
        if matches!(budget, Budget::Until(_)) && clock.now() > output + PROGRESS {
            output = clock.now();
            eprintln!("{} after {} s, seed {seed}", run.line(), output.as_secs());
        }
    }
    println!("{} in {} ms, seed {seed}", run.line(), clock.now().as_millis());
    run.end(seed);
}

/// Returns true if the command line names the target. Slow targets run only in that case.
pub fn is_named(name: &str) -> bool {
    std::env::args().any(|argument| argument == name)
}

fn number(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{variable}={text} is no number")))
}

/// Returns the number of targets that match the test filters and therefore share the time budget.
fn selected_targets() -> u32 {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let is_selected = |name: &&&str| arguments.iter().any(|argument| name.contains(&**argument));
    match super::TARGETS.iter().filter(is_selected).count() {
        // Exclude the target that runs only when named.
        0 => super::TARGETS.len() as u32 - 1,
        selected => selected as u32,
    }
}

/// State of one target's fuzzing run.
struct Run<T> {
    target: T,
    /// Inputs to mutate: seeds and corpus first, then inputs that produced a new outcome.
    pool: Vec<Vec<u8>>,
    /// Number of seed and corpus inputs at the start of `pool`.
    given: usize,
    kinds: BTreeSet<String>,
    counts: Counts,
    findings: Vec<(String, PathBuf)>,
    /// See [`attempt`].
    current: fs::File,
    peak: u64,
    /// Serialises targets, because memory use and panics are tracked process-wide.
    _alone: MutexGuard<'static, ()>,
}

impl<T: Target> Run<T> {
    fn new(make: impl FnOnce() -> T) -> Self {
        static RUN_LOCK: Mutex<()> = Mutex::new(());
        let alone = RUN_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
        // Create the target under the lock, because its setup also allocates.
        let mut target = make();
        let mut pool = target.seeds();
        pool.extend(corpus(T::NAME).into_iter().map(|path| fs::read(path).unwrap()));
        assert!(!pool.is_empty(), "{} has nothing to begin with", T::NAME);
        let given = pool.len();
        let (kinds, counts, findings) = Default::default();
        record_panics();
        let current = fs::File::create(findings_dir(T::NAME).join("current")).unwrap();
        Self { target, pool, given, kinds, counts, findings, current, peak: peak_bytes(), _alone: alone }
    }

    fn start(&mut self) {
        for at in 0..self.given {
            let input = self.pool[at].clone();
            self.evaluate(&input);
        }
        self.counts = Counts::default();
    }

    fn step(&mut self, random: &mut Random) {
        // Seeds and corpus get at least half of the picks, however large the pool grows.
        let from = if random.percent(50) { self.given } else { self.pool.len() };
        let mut input = self.pool[random.below(from)].clone();
        let other = self.pool[random.below(self.pool.len())].clone();
        for _ in 0..=random.below(MUTATIONS_MAX) {
            self.target.mutate(&mut input, &other, random);
        }
        if self.evaluate(&input) && self.pool.len() < self.given + KEPT_MAX {
            self.pool.push(input);
        }
    }

    fn attempt(&mut self, input: &[u8]) -> Result<Verdict, String> {
        attempt(&mut self.target, input, &self.current, &mut self.peak)
    }

    /// Runs an input and returns true if its outcome is of a new kind.
    fn evaluate(&mut self, input: &[u8]) -> bool {
        self.counts.inputs += 1;
        match self.attempt(input) {
            Ok(verdict) => {
                match verdict {
                    Verdict::Accepted(_) => self.counts.accepted += 1,
                    Verdict::Refused(_) => self.counts.refused += 1,
                }
                self.kinds.insert(verdict.kind())
            }
            Err(reason) => {
                if self.findings.iter().all(|(known, _)| finding_key(known) != finding_key(&reason)) {
                    let short = self.shrink(input, &reason);
                    let path = save_finding(T::NAME, &short);
                    self.findings.push((reason, path));
                }
                false
            }
        }
    }

    /// Shrinks `input` to the shortest variant found that fails in the same way.
    fn shrink(&mut self, input: &[u8], reason: &str) -> Vec<u8> {
        let mut best = input.to_vec();
        let mut tries = 0;
        let mut part = best.len().next_power_of_two() / 2;
        while part > 0 {
            let mut at = 0;
            while at < best.len() && tries < SHRINKS_MAX {
                let mut shorter = best[..at].to_vec();
                shorter.extend_from_slice(&best[(at + part).min(best.len())..]);
                tries += 1;
                match self.attempt(&shorter) {
                    Err(same) if finding_key(&same) == finding_key(reason) => best = shorter,
                    _ => at += part,
                }
            }
            part /= 2;
        }
        best
    }

    fn reproduce(&mut self, path: &Path) {
        match self.attempt(&fs::read(path).unwrap()) {
            Ok(verdict) => println!("{}: {}", T::NAME, verdict.kind()),
            Err(reason) => panic!("{}: {reason}", T::NAME),
        }
    }

    fn line(&self) -> String {
        let Counts { inputs, accepted, refused } = self.counts;
        let kinds = self.kinds.len();
        format!("{}: {inputs} inputs, {accepted} accepted, {refused} refused, {kinds} kinds of answers", T::NAME)
    }

    fn end(self, seed: u64) {
        if std::env::var_os("KELSON_FUZZ_KINDS").is_some() {
            self.kinds.iter().for_each(|kind| println!("  {kind}"));
        }
        if std::env::var_os("KELSON_FUZZ_KEEP").is_some() {
            let dir = corpus_dir(T::NAME);
            fs::create_dir_all(&dir).unwrap();
            // Seeds live in the code, except for randomly generated ones, which bootstrap an empty
            // corpus.
            let from = if corpus(T::NAME).is_empty() && T::NAME == "tls_files" { 0 } else { self.given };
            for input in self.pool[from..].iter().take(CORPUS_FILES_MAX) {
                fs::write(dir.join(name_of(input)), input).unwrap();
            }
        }
        let mut text = String::new();
        for (reason, path) in &self.findings {
            let name = T::NAME;
            let path = path.display();
            write!(text, "\n{reason}\n  KELSON_FUZZ_INPUT={path} cargo test --test fuzz {name}").unwrap();
        }
        assert!(self.findings.is_empty(), "{}, seed {seed}:{text}", T::NAME);
        if self.counts.inputs < SIGNIFICANT_INPUTS {
            return println!("{}: too few inputs to tell whether it is any good", T::NAME);
        }
        assert!(self.counts.accepted > 0, "{} never gets past the first check", T::NAME);
        assert!(self.counts.refused > 0, "{} refuses nothing", T::NAME);
    }
}

/// Returns the files of a target's corpus, sorted by name.
pub fn corpus(name: &str) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(corpus_dir(name)) else { return Vec::new() };
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    paths
}

/// Returns a target's corpus directory.
pub fn corpus_dir(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fuzz/corpus").join(name)
}

/// Creates and returns the directory for a target's failing inputs.
fn findings_dir(name: &str) -> PathBuf {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("fuzz").join(name);
    fs::create_dir_all(&dir).unwrap();
    dir
}

fn save_finding(name: &str, input: &[u8]) -> PathBuf {
    let path = findings_dir(name).join(name_of(input));
    fs::write(&path, input).unwrap();
    path
}

fn name_of(input: &[u8]) -> String {
    format!("{:08x}", crc32fast::hash(input))
}

/// Returns the key that deduplicates findings: the panic location, or the message without digits.
fn finding_key(reason: &str) -> String {
    match reason.split_once(": ") {
        Some((index, _)) if index.contains(".rs") => index.to_owned(),
        _ => reason.chars().filter(|c| !c.is_ascii_digit()).take(60).collect(),
    }
}

/// Panics since the last input began, in any thread.
static PANICS: Mutex<Vec<String>> = Mutex::new(Vec::new());
/// True while the panic hook records panics instead of printing them.
static IS_RECORDING: AtomicBool = AtomicBool::new(false);

fn panics() -> MutexGuard<'static, Vec<String>> {
    PANICS.lock().unwrap_or_else(PoisonError::into_inner)
}

fn record_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if !IS_RECORDING.load(Ordering::Acquire) {
                return print(info);
            }
            let index = info.location().map_or_else(String::new, |at| format!("{}:{}", at.file(), at.line()));
            let text = info.payload_as_str().unwrap_or("not a text");
            panics().push(format!("{index}: {text}"));
        }));
    });
}

/// Runs `input` on `target`. An error describes the failure, starting with its location.
///
/// The input is first saved to `current`, because a process that aborts or is killed cannot report
/// it. `peak` holds the previous result of [`peak_bytes`].
fn attempt<T: Target>(target: &mut T, input: &[u8], current: &fs::File, peak: &mut u64) -> Result<Verdict, String> {
    current.write_all_at(input, 0).unwrap();
    current.set_len(input.len() as u64).unwrap();
    panics().clear();
    IS_RECORDING.store(true, Ordering::Release);
    let verdict = catch_unwind(AssertUnwindSafe(|| target.run(input)));
    IS_RECORDING.store(false, Ordering::Release);
    let before = std::mem::replace(peak, peak_bytes());
    let grown = peak.saturating_sub(before);
    let is_expected = |panic: &String| T::MAY_PANIC.iter().any(|part| panic.contains(part));
    if let Some(panic) = std::mem::take(&mut *panics()).into_iter().find(|panic| !is_expected(panic)) {
        return Err(panic);
    }
    if grown > MEMORY_BYTES_MAX {
        return Err(format!("{} bytes of input took {} MiB of memory", input.len(), grown >> 20));
    }
    verdict.map_err(|_| "a panic that was not seen".to_owned())
}

/// Returns the process's peak virtual memory size in bytes, or 0 if it is unavailable.
fn peak_bytes() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmPeak:"));
    let kib = line.and_then(|line| line.trim().strip_suffix(" kB")?.parse::<u64>().ok());
    kib.unwrap_or(0) << 10
}
