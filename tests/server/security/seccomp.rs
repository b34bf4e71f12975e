//! Tests of members under seccomp filters. A filter that returns an error also stands in for a file
//! system that refuses the call.

use std::os::unix::process::CommandExt;

use libc::{BPF_ABS, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET, BPF_W, c_long, c_ulong};
use test_support::member::Member;

use crate::helpers::KELSON;
use crate::helpers::clients::Connect;

/// Makes `member` start under a filter that applies `action` to `calls`.
fn confine(member: &mut Member, calls: &[c_long], action: u32) {
    let instruction = |code: u32, jf, k| libc::sock_filter { code: code as u16, jt: 0, jf, k };
    let mut filter = vec![instruction(BPF_LD | BPF_W | BPF_ABS, 0, 0)];
    for &call in calls {
        filter.extend([instruction(BPF_JMP | BPF_JEQ, 1, call as u32), instruction(BPF_RET, 0, action)]);
    }
    filter.push(instruction(BPF_RET, 0, libc::SECCOMP_RET_ALLOW));
    member.prepare = Box::new(move |command| {
        let mut filter = filter.clone();
        let install = move || {
            rustix::thread::set_no_new_privs(true)?;
            let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
            // SAFETY: the kernel copies the program during the call.
            match unsafe {
                libc::prctl(libc::PR_SET_SECCOMP, c_ulong::from(libc::SECCOMP_MODE_FILTER), &raw const program)
            } {
                0 => Ok(()),
                _ => Err(std::io::Error::last_os_error()),
            }
        };
        // SAFETY: the closure makes only system calls.
        unsafe { command.pre_exec(install) };
    });
}

/// Checks that a write survives a restart under the filter, and returns the log of both runs.
async fn serve_twice(calls: &[c_long], action: u32) -> String {
    let directory = tempfile::tempdir().unwrap();
    let (mut member, mut log) = (Member::new(KELSON, directory.path(), "a"), String::new());
    confine(&mut member, calls, action);
    for expected in [None, Some("v")] {
        member.start("", "");
        member.ready().await;
        assert_eq!(member.client().get(0, "k").await.unwrap().as_deref(), expected);
        member.client().put("k", "v").await;
        member.stop().await;
        log += &member.log();
    }
    assert!(!log.contains(r#""level":"error""#), "{log}");
    log
}

#[tokio::test]
async fn member_skips_only_the_calls_that_would_kill_it() {
    #[cfg(target_arch = "x86_64")]
    let lchown = libc::SYS_lchown;
    #[cfg(not(target_arch = "x86_64"))]
    let lchown = libc::SYS_fchownat;
    let log = serve_twice(&[lchown], libc::SECCOMP_RET_KILL_PROCESS).await;
    let skipped: Vec<_> = log.lines().filter(|line| line.contains("optional system call")).collect();
    assert!(skipped.len() == 2 && skipped.iter().all(|line| line.contains("lchown")), "{log}");
}

#[tokio::test]
async fn member_starts_and_restarts_without_optional_file_system_calls() {
    let calls = [libc::SYS_fallocate, libc::SYS_statfs, libc::SYS_linkat, libc::SYS_madvise, libc::SYS_preadv2];
    for errno in [libc::ENOSYS, libc::EPERM] {
        serve_twice(&calls, libc::SECCOMP_RET_ERRNO | errno.cast_unsigned()).await;
    }
}

/// A thread with a lower priority would yield to every other program on the host.
#[tokio::test]
async fn member_never_lowers_a_priority() {
    let calls = [libc::SYS_setpriority, libc::SYS_sched_setscheduler, libc::SYS_sched_setattr];
    let log = serve_twice(&calls, libc::SECCOMP_RET_KILL_PROCESS).await;
    assert!(!log.contains("optional system call"), "{log}");
}
