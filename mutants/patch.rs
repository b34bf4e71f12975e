// Applies the patches in this directory to source text, for `build.rs` and `tests/tidy`.
// `CONTRIBUTING.md` describes their format.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// File contents by path from the package root.
pub(crate) type Files = BTreeMap<PathBuf, String>;

#[derive(Default)]
struct Hunk<'a> {
    /// Line number of the header in the patch.
    line: usize,
    file: &'a str,
    before: Vec<&'a str>,
    after: Vec<&'a str>,
}

/// Returns the patched text of every file that a patch names, or one error per bad hunk.
pub(crate) fn apply_all(root: &Path) -> Result<Files, Vec<String>> {
    let mut names: Vec<_> = fs::read_dir(root.join("mutants"))
        .and_then(|entries| entries.map(|entry| Ok(Path::new("mutants").join(entry?.file_name()))).collect())
        .map_err(|error| vec![format!("mutants: {error}")])?;
    names.retain(|name| name.extension().is_some_and(|extension| extension == "patch"));
    names.sort();
    let (mut files, mut errors) = (Files::new(), Vec::new());
    for name in names {
        let patch =
            fs::read_to_string(root.join(&name)).map_err(|error| vec![format!("{}: {error}", name.display())])?;
        errors.extend(apply(root, &patch, &mut files).iter().map(|error| format!("{}:{error}", name.display())));
    }
    if errors.is_empty() { Ok(files) } else { Err(errors) }
}

/// Applies `patch` to `files`, and reads missing files from `root`. Returns the errors, each
/// starting with its line number in the patch.
pub(crate) fn apply(root: &Path, patch: &str, files: &mut Files) -> Vec<String> {
    let apply_hunk = |hunk: &Hunk<'_>| {
        hunk.apply(root, files).err().map(|error| format!("{}: cannot patch {}: {error}", hunk.line, hunk.file))
    };
    parse(patch).map_or_else(|error| vec![error], |hunks| hunks.iter().filter_map(apply_hunk).collect())
}

fn parse(patch: &str) -> Result<Vec<Hunk<'_>>, String> {
    let mut hunks = Vec::new();
    for (line, text) in (1..).zip(patch.lines()) {
        if text.starts_with("@@ src/") {
            hunks.push(Hunk { line, file: text["@@".len()..].trim(), ..Hunk::default() });
            continue;
        }
        match (text.split_at_checked(1), hunks.last_mut()) {
            _ if text.trim().is_empty() || text.starts_with('#') => {}
            (Some(("-", code)), Some(hunk)) => hunk.before.push(code),
            (Some(("+", code)), Some(hunk)) => hunk.after.push(code),
            (Some((" ", code)), Some(hunk)) => {
                hunk.before.push(code);
                hunk.after.push(code);
            }
            _ => return Err(format!("{line}: expected `@@ src/FILE`, then lines that start with a space, `-` or `+`")),
        }
    }
    Ok(hunks)
}

impl Hunk<'_> {
    fn apply(&self, root: &Path, files: &mut Files) -> Result<(), String> {
        let text = match files.get(Path::new(self.file)) {
            Some(text) => text.clone(),
            None => fs::read_to_string(root.join(self.file)).map_err(|error| error.to_string())?,
        };
        let mut lines: Vec<_> = text.lines().collect();
        let start = self.locate(&lines)?;
        lines.splice(start..start + self.before.len(), self.after.iter().copied());
        files.insert(self.file.into(), lines.join("\n") + "\n");
        Ok(())
    }

    /// Returns the index of the first line to replace. A hunk with only additions goes at the end.
    fn locate(&self, lines: &[&str]) -> Result<usize, String> {
        let Some(first) = self.before.first() else { return Ok(lines.len()) };
        let is_match = |window: &[&str]| window.iter().zip(&self.before).all(|(a, b)| a.trim() == b.trim());
        let matches: Vec<_> =
            lines.windows(self.before.len()).enumerate().filter(|(_, window)| is_match(window)).collect();
        match matches[..] {
            [(start, _)] => Ok(start),
            [] => Err(format!("the lines from `{}` are not there; update the hunk", first.trim())),
            _ => Err(format!("the lines from `{}` occur {} times; add context", first.trim(), matches.len())),
        }
    }
}
