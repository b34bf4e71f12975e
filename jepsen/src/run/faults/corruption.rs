//! File scenarios on a real file system: torn writes, truncation, bit flips, and two processes on
//! one data directory.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::Finding;
use super::fixture::{Fixture, LogFile, START_MAX, lines_about, paths_below};
use crate::chaosfs::SECTOR;
use crate::history::{Action, Outcome};
use crate::rng::Rng;
use crate::target::{NotReady, Template};

/// Number of writes before the corruption.
const PUTS: usize = 300;
const PUT_BYTES: u32 = 300;
/// The last write spans more than a page, so that its start survives the loss of a tail page.
const TORN_BYTES: u32 = 6000;
/// Number of single-bit flips, each applied to a pristine directory.
const ROT_TRIALS: usize = 40;
/// Time for background writes to finish before the process is killed.
const SETTLE: Duration = Duration::from_secs(5);
/// Tolerance for the offset in an error message, which may point to the enclosing record or block.
const OFFSET_WITHIN: usize = 4 << 10;
/// Words that introduce an offset. Other numbers in a log line, such as its time, do not count.
const OFFSET_LABELS: [&str; 3] = ["byte", "offset", "position"];

/// Performs [`PUTS`] acknowledged writes and kills the server. Returns the fixture and its WAL
/// files.
async fn written(template: &Template, log: PathBuf) -> anyhow::Result<(Fixture, Vec<LogFile>)> {
    let mut fixture = Fixture::new(template, log, false)?;
    let client = fixture.start_healthy().await?;
    fixture.put_acknowledged(&client, PUTS, PUT_BYTES).await?;
    fixture.kill()?;
    let files = fixture.log_files()?;
    Ok((fixture, files))
}

pub async fn torn_tail(template: &Template, log: PathBuf) -> anyhow::Result<Finding> {
    let mut fixture = Fixture::new(template, log, false)?;
    let client = fixture.start_healthy().await?;
    fixture.put_acknowledged(&client, PUTS, PUT_BYTES).await?;
    // kelson advances its watermark after each fsync, which a torn write never completes.
    let watermark_path = fixture.data_dir().join("member/state/wal-watermark");
    let watermark = watermark_path.exists().then(|| std::fs::read(&watermark_path)).transpose()?;
    let before = fixture.log_files()?.pop().expect("log_files returns at least one").bytes;
    fixture.put_acknowledged(&client, 1, TORN_BYTES).await?;
    fixture.kill()?;
    watermark.map_or(Ok(()), |bytes| std::fs::write(watermark_path, bytes))?;
    let mut files = fixture.log_files()?;
    let last = files.last_mut().expect("log_files returns at least one");
    // Simulate a disk that persisted all but the final sector of the last write. That is not always
    // the last used sector, because kelson alternates between two tail pages.
    let changed = (0..last.used).rfind(|&at| before.get(at) != Some(&last.bytes[at]) && last.bytes[at] != 0);
    let changed = changed.ok_or_else(|| anyhow::anyhow!("the last write is not in {}", last.name()))?;
    let (from, end) = (changed / SECTOR * SECTOR, changed + 1);
    last.bytes[from..end].fill(0);
    last.write()?;
    let damage = format!("{} torn at {from}..{end}", last.name());
    // A torn tail is an incomplete write, so the checker must treat the last write as
    // indeterminate.
    if let Some(operation) = fixture.operations.last_mut() {
        operation.outcome = Outcome::Unknown("torn".into());
    }
    Ok(match fixture.restart_and_judge().await? {
        None => {
            Finding::valid(format!("{damage}; the server started with all {} acknowledged writes", fixture.answered()))
        }
        Some(wrong) => Finding::invalid(format!("{damage}; {wrong}")),
    })
}

pub async fn truncated_segment(template: &Template, log: PathBuf) -> anyhow::Result<Finding> {
    let (mut fixture, mut files) = written(template, log).await?;
    let first = &mut files[0];
    let half = first.used / 2;
    first.bytes.truncate(half);
    first.write()?;
    let name = first.name();
    expect_startup_failure(&mut fixture, &name, None, &format!("{name} truncated to {half} bytes")).await
}

pub async fn flipped_bit(template: &Template, log: PathBuf) -> anyhow::Result<Finding> {
    let (mut fixture, mut files) = written(template, log).await?;
    let value = match &fixture.operations[PUTS / 2].action {
        Action::Put { value, .. } => value.encode(),
        _ => Vec::new(),
    };
    // Flip a bit in a value if the WAL stores it verbatim, otherwise in the middle of the used
    // bytes.
    let found = files.iter().enumerate().find_map(|(index, file)| {
        file.bytes.windows(value.len()).position(|window| window == value).map(|at| (index, at + value.len() / 2))
    });
    let (index, offset) = found.unwrap_or((0, files[0].used / 2));
    let file = &mut files[index];
    file.bytes[offset] ^= 1 << 3;
    file.write()?;
    let name = file.name();
    expect_startup_failure(&mut fixture, &name, Some(offset), &format!("{name} with one bit flipped at {offset}")).await
}

pub async fn bit_rot(template: &Template, log: PathBuf) -> anyhow::Result<Finding> {
    let (mut fixture, _) = written(&template.clone().with_small_cache(), log).await?;
    // Restart once, so that files written at startup or shutdown also exist.
    if let Some(wrong) = fixture.restart_and_judge().await? {
        return Ok(Finding::invalid(format!("before any corruption: {wrong}")));
    }
    tokio::time::sleep(SETTLE).await;
    fixture.kill()?;
    let files = all_files(&fixture.data_dir())?;
    let mut rng = Rng::new(1);
    let (mut refused, mut unnamed, mut unnoticed) = (0, 0, 0);
    for trial in 0..ROT_TRIALS {
        // Rotate through the files, so that small ones are also hit.
        let (path, bytes) = &files[trial % files.len()];
        let used: Vec<usize> = (0..bytes.len()).filter(|&at| bytes[at] != 0).collect();
        let (at, bit) = (*rng.pick(&used), rng.below(8));
        let mut damaged = bytes.clone();
        damaged[at] ^= 1 << bit;
        std::fs::write(path, damaged)?;
        let name = path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        let damage = format!("{} with bit {bit} of byte {at} flipped", path.display());
        match fixture.start().await? {
            Ok(client) => {
                if let Some(wrong) = fixture.judge(&client).await? {
                    return Ok(Finding::invalid(format!(
                        "{damage}: the server started, but the check failed: {wrong}"
                    )));
                }
                unnoticed += 1;
            }
            Err(NotReady::Ended(_)) => {
                refused += 1;
                unnamed += u32::from(lines_about(&fixture.server()?.log_text()?, &name).is_empty());
            }
            Err(error) => {
                return Ok(Finding::invalid(format!("{damage}: the server neither exited nor responded: {error}")));
            }
        }
        fixture.kill()?;
        restore(&fixture.data_dir(), &files)?;
    }
    Ok(Finding::valid(format!(
        "{ROT_TRIALS} bit flips in {} files: {refused} prevented startup ({unnamed} without naming the file), \
         {unnoticed} left all data intact",
        files.len()
    )))
}

/// Returns the path and contents of every file that has a non-zero byte.
fn all_files(dir: &Path) -> anyhow::Result<Vec<(PathBuf, Vec<u8>)>> {
    let mut files = Vec::new();
    for path in paths_below(dir).into_iter().filter(|path| !path.is_dir()) {
        let bytes = std::fs::read(&path)?;
        if bytes.iter().any(|&byte| byte != 0) {
            files.push((path, bytes));
        }
    }
    files.sort();
    Ok(files)
}

/// Restores `dir` to `files`, removing any files that a startup added.
fn restore(dir: &Path, files: &[(PathBuf, Vec<u8>)]) -> anyhow::Result<()> {
    for (path, _) in all_files(dir)? {
        if files.binary_search_by(|(known, _)| known.cmp(&path)).is_err() {
            std::fs::remove_file(path)?;
        }
    }
    for (path, bytes) in files {
        if let Some(parent) = path.parent() {
            std::fs::create_dir_all(parent)?;
        }
        std::fs::write(path, bytes)?;
    }
    Ok(())
}

/// Checks that the server refuses to start and names the file and, if given, the offset.
async fn expect_startup_failure(
    fixture: &mut Fixture,
    name: &str,
    offset: Option<usize>,
    damage: &str,
) -> anyhow::Result<Finding> {
    let started = fixture.start().await?;
    let ended = fixture.server()?.ended()?;
    let words = lines_about(&fixture.server()?.log_text()?, name);
    let named = !words.is_empty() && offset.is_none_or(|offset| names_offset(&words, offset));
    Ok(match (started, ended) {
        (Ok(client), _) => match fixture.judge(&client).await? {
            None => Finding::invalid(format!(
                "{damage}; the server started with all data, but did not detect the corruption"
            )),
            Some(wrong) => {
                Finding::invalid(format!("{damage}; the server started with missing or wrong data: {wrong}"))
            }
        },
        (Err(_), Some(status)) if named => Finding::valid(format!("{damage}; the server exited ({status}): {words}")),
        (Err(_), Some(status)) => Finding::invalid(format!(
            "{damage}; the server exited ({status}) without naming the {}: {}",
            if offset.is_some() { "file and the offset" } else { "file" },
            fixture.last_log_lines()
        )),
        (Err(error), None) => Finding::invalid(format!("{damage}; the server neither exited nor responded: {error}")),
    })
}

/// Returns true if `text` states an offset that is at most [`OFFSET_WITHIN`] away from `offset`.
fn names_offset(text: &str, offset: usize) -> bool {
    let words: Vec<&str> = text.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty()).collect();
    let is_near = |word: &str| word.parse::<usize>().is_ok_and(|number| number.abs_diff(offset) <= OFFSET_WITHIN);
    words.windows(2).any(|pair| OFFSET_LABELS.contains(&pair[0]) && is_near(pair[1]))
}

pub async fn second_process(template: &Template, log: PathBuf) -> anyhow::Result<Finding> {
    let mut fixture = Fixture::new(template, log, false)?;
    let client = fixture.start_healthy().await?;
    fixture.put_acknowledged(&client, 50, 200).await?;
    let mut second = fixture.second()?;
    let ready = second.ready(START_MAX.min(Duration::from_secs(8))).await;
    let ended = second.ended()?;
    let words = second.log_tail().lines().last().unwrap_or_default().to_owned();
    second.kill(|| ())?;
    if ready.is_ok() {
        return Ok(Finding::invalid("the second process also serves requests"));
    }
    if !fixture.put(&client, 200).await {
        return Ok(Finding::invalid(format!(
            "the first process no longer accepts writes: {:?}",
            fixture.operations.last()
        )));
    }
    let how = match ended {
        Some(status) => format!("the second process exited ({status}): {words}"),
        None => format!("the second process is blocked: {words}"),
    };
    Ok(match fixture.restart_and_judge().await? {
        None => Finding::valid(how),
        Some(wrong) => Finding::invalid(format!("{how}; after a restart: {wrong}")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offset_must_be_labelled_and_near() {
        assert!(names_offset("1.log is corrupt at byte 79712: invalid record", 79_949));
        assert!(names_offset("in file '0.wal' at position: 79712", 79_949));
        assert!(!names_offset("1.log is corrupt at byte 20000", 79_949));
        assert!(!names_offset("35:59.079949 1.log is corrupt, but was synced up to 1:80184", 79_949));
    }
}
