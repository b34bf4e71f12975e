//! Renders tables in the style of etcdctl and etcdutl, and compact ones for narrow terminals.

use crate::printable::shorten;

/// Escape sequences that start and end reverse video.
const HIGHLIGHT: [&str; 2] = ["\x1b[7m", "\x1b[0m"];

/// Renders a table with centered headings and right-aligned values. Each column fits its widest
/// cell.
pub(crate) fn table(titles: &[&str], rows: &[Vec<String>]) -> String {
    let titles: Vec<_> = titles.iter().map(|title| heading(title)).collect();
    highlighted_table(&titles, rows, |_, _| false)
}

/// Renders a table without borders. The first column holds names, which are left-aligned and
/// shortened so that the table fits `width_max` if possible.
pub(crate) fn compact_table(titles: &[&str], rows: &[Vec<String>], width_max: usize) -> String {
    const GAP: usize = 2;
    const NAME_WIDTH_MIN: usize = 8;
    let header: Vec<_> = titles.iter().map(|title| heading(title)).collect();
    let lines = || std::iter::once(&header).chain(rows);
    let column_width = |column: usize| lines().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let widths: Vec<_> = (1..titles.len()).map(|column| GAP + column_width(column)).collect();
    let name_width = width_max.saturating_sub(widths.iter().sum()).max(NAME_WIDTH_MIN).min(column_width(0));
    let mut text = String::new();
    for row in lines() {
        let values: Vec<_> = row[1..].iter().zip(&widths).map(|(value, width)| format!("{value:>width$}")).collect();
        text += &format!("{:<name_width$}{}\n", shorten(&row[0], name_width), values.concat());
    }
    text
}

/// Converts a column title to its heading: uppercase, with spaces for underscores.
pub(crate) fn heading(title: &str) -> String {
    title.to_uppercase().replace('_', " ")
}

/// Like [`table`], but uses `titles` verbatim and highlights each cell for which
/// `is_highlighted(row, column)` is true.
pub(crate) fn highlighted_table(
    titles: &[String],
    rows: &[Vec<String>],
    is_highlighted: impl Fn(usize, usize) -> bool,
) -> String {
    let rows: Vec<Vec<&str>> = rows.iter().map(|row| row.iter().map(|value| value.trim()).collect()).collect();
    let width = |text: &str| text.chars().count();
    let widths: Vec<_> = (0..titles.len())
        .map(|column| rows.iter().map(|row| width(row[column])).chain([width(&titles[column])]).max().unwrap_or(0))
        .collect();
    let rule = |left: &str, middle: &str, right: &str| {
        let bars: Vec<_> = widths.iter().map(|width| "─".repeat(width + 2)).collect();
        format!("{left}{}{right}\n", bars.join(middle))
    };
    let header: Vec<_> = titles.iter().zip(&widths).map(|(title, width)| format!(" {title:^width$} ")).collect();
    let mut text = rule("┌", "┬", "┐") + &format!("│{}│\n", header.join("│"));
    if !rows.is_empty() {
        text += &rule("├", "┼", "┤");
    }
    for (row_index, row) in rows.iter().enumerate() {
        let cells = row.iter().zip(&widths).map(|(value, width)| format!(" {value:>width$} "));
        let cells = cells.enumerate().map(|(column, cell)| match is_highlighted(row_index, column) {
            true => HIGHLIGHT[0].to_owned() + &cell + HIGHLIGHT[1],
            false => cell,
        });
        text += &format!("│{}│\n", cells.collect::<Vec<_>>().join("│"));
    }
    text + &rule("└", "┴", "┘")
}
