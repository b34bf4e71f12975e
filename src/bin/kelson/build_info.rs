//! The git commit from which the binary was built, read from the `HEAD` reflog that
//! `build.rs` locates. Uncommitted changes are not reflected.

/// Length of the abbreviated hash, the same as in release builds.
const DIGITS: usize = 10;

/// Evaluated at compile time, so the reflog's names and email addresses stay out of the binary.
static COMMIT: Option<[u8; DIGITS]> = last_commit(include_bytes!(env!("KELSON_HEAD_LOG")));

/// Returns the abbreviated commit hash, or `None` if the source was not a git checkout.
pub fn commit_hash() -> Option<&'static str> {
    str::from_utf8(COMMIT.as_ref()?).ok()
}

/// Returns the first digits of `NEW` in the last reflog line. Each line is
/// `OLD NEW author time message`.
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
