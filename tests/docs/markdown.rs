//! A minimal parser for the Markdown subset that the documentation uses.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

/// A Markdown file.
pub struct Page {
    pub path: PathBuf,
    pub text: String,
}

/// A fenced code block.
pub struct Block {
    /// The info string after the opening fence.
    pub info: String,
    pub text: String,
}

impl Block {
    pub fn language(&self) -> &str {
        self.info.split_whitespace().next().unwrap_or_default()
    }
}

impl Page {
    pub fn read(path: PathBuf) -> Self {
        let path = path.canonicalize().unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        let text = fs::read_to_string(&path).unwrap();
        Self { path, text }
    }

    /// Yields each line with a flag that is true outside fenced code blocks.
    fn lines(&self) -> impl Iterator<Item = (&str, bool)> {
        let mut is_code = false;
        self.text.lines().map(move |line| {
            let is_fence = line.trim_start().starts_with("```");
            is_code ^= is_fence;
            (line, !is_code && !is_fence)
        })
    }

    fn prose(&self) -> String {
        self.lines().filter(|(_, is_prose)| *is_prose).map(|(line, _)| format!("{line}\n")).collect()
    }

    pub fn blocks(&self) -> Vec<Block> {
        let mut blocks: Vec<Block> = Vec::new();
        let mut is_code = false;
        for line in self.text.lines() {
            if let Some(info) = line.trim_start().strip_prefix("```") {
                is_code = !is_code;
                if is_code {
                    blocks.push(Block { info: info.to_owned(), text: String::new() });
                }
            } else if let Some(block) = blocks.last_mut().filter(|_| is_code) {
                block.text += line;
                block.text.push('\n');
            }
        }
        blocks
    }

    pub fn links(&self) -> Vec<String> {
        links(&self.prose())
    }

    /// Returns the contents of all inline code spans.
    pub fn code_spans(&self) -> Vec<String> {
        self.prose().split('`').skip(1).step_by(2).map(|span| span.replace('\n', " ")).collect()
    }

    /// Returns the distinct words outside code spans and code blocks, in lower case.
    pub fn words(&self) -> BTreeSet<String> {
        let prose = self.prose();
        let words = prose.split('`').step_by(2).flat_map(|text| text.split(|c: char| !c.is_alphanumeric()));
        words.filter(|word| !word.is_empty()).map(str::to_lowercase).collect()
    }

    /// Returns the cells of every table row, excluding header rows.
    pub fn rows(&self) -> Vec<Vec<String>> {
        let lines = self.lines().filter(|(line, is_prose)| *is_prose && line.starts_with('|')).map(|(line, _)| line);
        let cells = |line: &str| -> Vec<String> {
            let line = line.replace("\\|", "\u{0}");
            let cells = line.trim_matches('|').split('|').map(|cell| cell.trim().replace('\u{0}', "|"));
            cells.collect()
        };
        let lines: Vec<_> = lines.collect();
        let is_rule = |line: &str| line.starts_with("|--");
        let is_head = |at: usize| lines.get(at + 1).is_some_and(|next| is_rule(next));
        (0..lines.len()).filter(|&at| !is_rule(lines[at]) && !is_head(at)).map(|at| cells(lines[at])).collect()
    }

    /// Returns each heading's level and anchor.
    fn headings(&self) -> Vec<(usize, String)> {
        let mut headings: Vec<(usize, String)> = Vec::new();
        for (line, _) in self.lines().filter(|(line, is_prose)| *is_prose && line.starts_with('#')) {
            let level = line.len() - line.trim_start_matches('#').len();
            let slug = slug(line[level..].trim());
            let before = headings.iter().filter(|(_, other)| *other == slug).count();
            headings.push((level, if before == 0 { slug } else { format!("{slug}-{before}") }));
        }
        headings
    }

    pub fn anchors(&self) -> BTreeSet<String> {
        self.headings().into_iter().map(|(_, slug)| slug).collect()
    }

    /// Returns the section at `anchor`, including code blocks and subsections. Returns the entire
    /// page if no heading matches.
    pub fn section(&self, anchor: &str) -> String {
        let headings = self.headings();
        let Some(at) = headings.iter().position(|(_, slug)| slug == anchor) else { return self.text.clone() };
        let end = headings[at + 1..].iter().position(|(level, _)| *level <= headings[at].0).map(|next| at + 1 + next);
        let (mut seen, mut text) = (0, String::new());
        for (line, is_prose) in self.lines() {
            seen += usize::from(is_prose && line.starts_with('#'));
            if seen > at && end.is_none_or(|end| seen <= end) {
                text += line;
                text.push('\n');
            }
        }
        text
    }
}

/// Returns the targets of all links in `text`.
fn links(text: &str) -> Vec<String> {
    // Ignore link syntax inside code spans. A link's label may still be a code span.
    let text: String = text.split('`').step_by(2).collect::<Vec<_>>().join("`");
    let ends = text.match_indices("](").map(|(at, _)| &text[at + 2..]);
    ends.filter_map(|rest| Some(rest.split_once(')')?.0.to_owned())).collect()
}

/// Returns the anchor that GitHub and mdBook generate for a heading.
fn slug(heading: &str) -> String {
    let heading = heading.to_lowercase();
    let kept = heading.chars().filter(|c| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_'));
    kept.map(|c| if c == ' ' { '-' } else { c }).collect()
}

#[test]
fn parses_links_headings_and_tables() {
    let text = "# A `b`, c\n[x\ny](z.md#q) `[n](o)` [`p`](r)\n```sh serves\n# [s](t)\n```\n## A b c\n| h |\n|---|\n| `a\\|b` | 2 |\n";
    let page = Page { path: PathBuf::new(), text: text.to_owned() };
    assert_eq!(page.links(), ["z.md#q", "r"]);
    assert_eq!(page.anchors(), BTreeSet::from(["a-b-c".to_owned(), "a-b-c-1".to_owned()]));
    assert_eq!(page.rows(), [["`a|b`", "2"]]);
    assert_eq!((page.blocks()[0].language(), &*page.blocks()[0].text), ("sh", "# [s](t)\n"));
    assert!(page.section("a-b-c-1").starts_with("## A b c\n| h |"));
}

#[test]
fn words_exclude_code() {
    let page = Page { path: PathBuf::new(), text: "One `span`, two.\n```\nblock\n```\n".to_owned() };
    assert_eq!(Vec::from_iter(page.words()), ["one", "two"]);
}
