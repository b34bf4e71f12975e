//! Full-screen terminal output for `kelson top` and `kelson ctl --watch`.

use std::io::{self, IsTerminal, Read};

use kelson_base::task;
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};

use crate::args::{ExitError, print};
use crate::process::signals;

/// Escape sequences that enter and leave the alternate screen, with the cursor hidden in between.
const ENTER_SCREEN: &str = "\x1b[?1049h\x1b[?25l";
const LEAVE_SCREEN: &str = "\x1b[?25h\x1b[?1049l";
/// First and last characters of an SGR (text style) escape sequence, which has no display width.
const SGR_DELIMITERS: [char; 2] = ['\x1b', 'm'];

/// Guard for full-screen mode. Dropping it restores the terminal.
pub(crate) struct Screen(Option<Termios>);

impl Screen {
    /// Enters the alternate screen and disables echo and line buffering.
    pub(crate) fn open() -> Result<Self, ExitError> {
        let original = tcgetattr(io::stdin()).ok();
        if let Some(original) = &original {
            let mut unbuffered = original.clone();
            unbuffered.local_modes.remove(LocalModes::ECHO | LocalModes::ICANON);
            tcsetattr(io::stdin(), OptionalActions::Now, &unbuffered).map_err(ExitError::error)?;
        }
        print(ENTER_SCREEN)?;
        Ok(Self(original))
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        // Ignore errors: a closed terminal needs no restoring.
        drop(print(LEAVE_SCREEN));
        if let Some(original) = &self.0 {
            let _is_restored = tcsetattr(io::stdin(), OptionalActions::Now, original).is_ok();
        }
    }
}

/// Resolves when the user presses `q` or a shutdown signal arrives, even one sent before the first
/// poll.
pub(crate) fn quit_requested() -> impl Future<Output = ()> {
    let shutdown = signals::shutdown_requested();
    async {
        tokio::select! {
            _ = shutdown => {}
            () = wait_for_quit_key() => {}
        }
    }
}

async fn wait_for_quit_key() {
    let is_not_quit = |byte: &io::Result<u8>| !matches!(byte, Ok(b'q' | b'Q') | Err(_));
    let read_until_quit = move || io::stdin().lock().bytes().take_while(is_not_quit).count();
    if !io::stdin().is_terminal() || task::spawn_blocking(read_until_quit).await.is_err() {
        std::future::pending().await
    }
}

/// Returns the terminal size as `[columns, rows]`.
pub(crate) fn size() -> [usize; 2] {
    size_or_default(tcgetwinsize(io::stdout()).map_or([0, 0], |size| [size.ws_col.into(), size.ws_row.into()]))
}

/// Returns the columns available on standard output, which are unlimited unless it is a terminal.
pub(crate) fn output_width() -> usize {
    if io::stdout().is_terminal() { size()[0] } else { usize::MAX }
}

/// Breaks `line` at spaces into lines of at most `columns` characters. Longer words stay intact.
pub(crate) fn wrap(line: &str, columns: usize) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in line.split(' ') {
        match lines.last_mut() {
            Some(last) if last.chars().count() + word.chars().count() < columns => last.extend([" ", word]),
            _ => lines.push(word.to_owned()),
        }
    }
    lines.join("\n")
}

/// Substitutes 80 columns or 24 rows for a dimension of zero, which serial consoles report.
fn size_or_default([columns, rows]: [usize; 2]) -> [usize; 2] {
    [(columns, 80), (rows, 24)].map(|(reported, fallback)| if reported == 0 { fallback } else { reported })
}

/// Clips `frame` to the terminal size and adds the escape sequences that overwrite the previous
/// frame.
pub(crate) fn fit(frame: &str, [columns, rows]: [usize; 2]) -> String {
    let lines: Vec<_> =
        frame.lines().take(rows).map(|line| format!("{}\x1b[K", truncate_line(line, columns))).collect();
    format!("\x1b[H{}\x1b[J", lines.join("\r\n"))
}

fn truncate_line(line: &str, columns: usize) -> String {
    let (mut remaining, mut in_escape) = (columns, false);
    let fits = |c: &char| {
        if in_escape || *c == SGR_DELIMITERS[0] {
            // Keep escape sequences past the last column, because one may reset the style.
            in_escape = *c != SGR_DELIMITERS[1];
            return true;
        }
        let fits = remaining > 0;
        remaining = remaining.saturating_sub(1);
        fits
    };
    line.chars().filter(fits).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A serial console reports a size of zero.
    #[test]
    fn unknown_size_falls_back_to_default() {
        let frame = format!("{}\n", "x".repeat(100)).repeat(30);
        let rendered_size = |size| {
            let text = fit(&frame, size_or_default(size));
            [text.lines().count(), text.lines().next().map_or(0, |line| line.matches('x').count())]
        };
        assert_eq!(
            [rendered_size([0, 0]), rendered_size([90, 0]), rendered_size([20, 10])],
            [[24, 80], [24, 90], [10, 20]]
        );
    }

    #[test]
    fn truncation_keeps_escape_sequences() {
        assert_eq!(truncate_line("a\x1b[7mbcd\x1b[0me", 2), "a\x1b[7mb\x1b[0m");
        assert_eq!(truncate_line("a\x1b[7mb\x1b[0mc", 9), "a\x1b[7mb\x1b[0mc");
    }
}
