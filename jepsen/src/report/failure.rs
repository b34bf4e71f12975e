//! Writes the text files that explain a run that is not valid.

use std::io::{self, BufWriter, Write};

use crate::api::Record;
use crate::run_dir::RunDir;

/// Explains the notation of a failure.
pub const LEGEND: &str = "\"Got\" is the server's response, and \"expected\" is what etcd's API requires after the writes \
    shown. #N is an operation's ID, and times count from the start of the workload. Fields that are 0, false or empty are \
    omitted. A value large:SEED:SIZE stands for SIZE bytes.";

/// Writes `failure.txt`, and `api.txt` with one decoded request per line if there are any.
pub fn store(dir: &RunDir, text: &str, command: &str, steps: &[Vec<Record>]) -> io::Result<()> {
    let mut text = format!("{text}\n\n{LEGEND}\n\nTo run it again: {command}\n");
    if !steps.is_empty() {
        text += "api.txt has every request in full.\n";
        let mut file = BufWriter::new(std::fs::File::create(dir.join("api.txt"))?);
        steps.iter().flatten().try_for_each(|record| writeln!(file, "{record:#}"))?;
        file.flush()?;
    }
    std::fs::write(dir.join("failure.txt"), text)
}
