//! The commit that was checked out when the program was compiled, from git's own log of `HEAD`, which `build.rs` finds. Changes that
//! were not committed do not show.

/// As many as a release has.
const DIGITS: usize = 10;

/// Worked out by the compiler: nothing else of the log, with its names and addresses, gets into the program.
static COMMIT: Option<[u8; DIGITS]> = newest(include_bytes!(env!("KELSON_HEAD_LOG")));

/// Its first digits; `None` if the source was no checkout.
pub fn checked_out() -> Option<&'static str> {
    str::from_utf8(COMMIT.as_ref()?).ok()
}

/// Each line is `OLD NEW who when what`; this is the beginning of the last line's `NEW`.
const fn newest(log: &[u8]) -> Option<[u8; DIGITS]> {
    let log = log.trim_ascii_end();
    let mut at = log.len();
    while at > 0 && log[at - 1] != b'\n' {
        at -= 1;
    }
    while at < log.len() && log[at] != b' ' {
        at += 1;
    }
    match log.split_at(at).1 {
        [b' ', new @ ..] => new.first_chunk().copied(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_line_of_the_log_says_what_is_checked_out() {
        let [none, first, second] = ["0", "a", "b"].map(|digit| digit.repeat(40));
        let cloned = format!("{none} {first} A <a@b> 1 +0000\tclone: from here\n");
        assert_eq!(newest(cloned.as_bytes()), Some([b'a'; DIGITS]));
        let moved = format!("{cloned}{first} {second} A <a@b> 2 +0000\tcommit: more\n");
        assert_eq!(newest(moved.as_bytes()), Some([b'b'; DIGITS]));
        assert_eq!([newest(b""), newest(b"\n"), newest(b"torn ab")], [None; 3]);
    }
}
