//! The commit that was checked out when the program was compiled, from git's own log of `HEAD`, which `build.rs` finds. Changes that
//! were not committed do not show.

/// As many as a release has.
const DIGITS: usize = 10;

/// Worked out by the compiler: nothing else of the log, with its names and addresses, gets into the program.
static COMMIT: Option<[u8; DIGITS]> = last_commit(include_bytes!(env!("KELSON_HEAD_LOG")));

/// Its first digits; `None` if the source was no checkout.
pub fn commit_hash() -> Option<&'static str> {
    str::from_utf8(COMMIT.as_ref()?).ok()
}

/// Each line is `OLD NEW who when what`; this is the beginning of the last line's `NEW`.
const fn last_commit(reflog: &[u8]) -> Option<[u8; DIGITS]> {
    let reflog = reflog.trim_ascii_end();
    let mut offset = reflog.len();
    while offset > 0 && reflog[offset - 1] != b'\n' {
        offset -= 1;
    }
    while offset < reflog.len() && reflog[offset] != b' ' {
        offset += 1;
    }
    match reflog.split_at(offset).1 {
        [b' ', new @ ..] => new.first_chunk().copied(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commit_comes_from_last_reflog_line() {
        let [none, first, second] = ["0", "a", "b"].map(|digit| digit.repeat(40));
        let cloned = format!("{none} {first} A <a@b> 1 +0000\tclone: from here\n");
        assert_eq!(last_commit(cloned.as_bytes()), Some([b'a'; DIGITS]));
        let moved = format!("{cloned}{first} {second} A <a@b> 2 +0000\tcommit: more\n");
        assert_eq!(last_commit(moved.as_bytes()), Some([b'b'; DIGITS]));
        assert_eq!([last_commit(b""), last_commit(b"\n"), last_commit(b"torn ab")], [None; 3]);
    }
}
