//! Renders tables in the style of etcdctl and etcdutl.

/// Escape sequences that start and end reverse video.
const HIGHLIGHT: [&str; 2] = ["\x1b[7m", "\x1b[0m"];

/// Renders a table with centered headings and right-aligned values. Each column fits its widest
/// cell.
pub fn table(titles: &[&str], rows: &[Vec<String>]) -> String {
    let titles: Vec<_> = titles.iter().map(|title| heading(title)).collect();
    highlighted_table(&titles, rows, |_, _| false)
}

/// Converts a column title to its heading: uppercase, with spaces for underscores.
pub fn heading(title: &str) -> String {
    title.to_uppercase().replace('_', " ")
}

/// Like [`table`], but uses `titles` verbatim and highlights each cell for which
/// `is_highlighted(row, column)` is true.
pub fn highlighted_table(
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
