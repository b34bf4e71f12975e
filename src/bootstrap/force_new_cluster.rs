//! `--force-new-cluster`: a member that has lost the others goes on alone, with everything that it has.
//!
//! Two that did so would be two clusters, and one that did so twice would lose whoever had joined it since. So it is refused while
//! another member runs, and the flag has its effect once, until the member was started without it.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::join_all;

use super::identity;
use super::recover::Opened;
use crate::config::Config;
use crate::embed::Error;
use crate::persist::raft_types::MemberInfo;
use crate::raft::force_new_cluster;
use crate::raft::transport::{Dial, ask_members, first_answer_deadline};

/// Does what the flag asks for, if it is given. `None` when everything has to be opened anew.
///
/// # Errors
/// [`Error::Recovery`] when another member runs; the disk's.
pub async fn go_on_alone(config: &Arc<Config>, opened: Opened, dial: &Arc<dyn Dial>) -> Result<Option<Opened>, Error> {
    let Some(data_dir) = &opened.data_dir else { return Ok(Some(opened)) };
    if !config.force_new_cluster {
        data_dir.set_forced_alone(false)?;
        return Ok(Some(opened));
    }
    let nothing = |why: &str| tracing::warn!("--force-new-cluster changes nothing: {why}");
    if data_dir.was_forced_alone()? {
        nothing("it has had its effect, and has none again until a start without it");
        return Ok(Some(opened));
    }
    if opened.applied_state.log_id.is_none() && opened.recovered.last.is_none() {
        nothing("there is no data yet");
        return Ok(Some(opened));
    }
    let Some((me, cluster_id)) = identity::kept(data_dir)? else {
        nothing("the member is the only one of its cluster already");
        return Ok(Some(opened));
    };
    let replayed = crate::base::blocking::spawn(move || {
        let mut opened = opened;
        force_new_cluster::replay(&opened.log, &opened.store, &mut opened.applied_state).map(|()| opened)
    });
    let opened = replayed.await.map_err(std::io::Error::other)??;
    let others: BTreeMap<u64, MemberInfo> = opened
        .applied_state
        .membership
        .nodes()
        .filter(|(id, _)| **id != me)
        .map(|(&id, info)| (id, info.clone()))
        .collect();
    refuse_if_one_runs(&others, cluster_id, dial).await?;
    let config = config.clone();
    let made = crate::base::blocking::spawn(move || make_alone(&config, me, &others, &opened));
    made.await.map_err(std::io::Error::other)??;
    Ok(None)
}

async fn refuse_if_one_runs(
    others: &BTreeMap<u64, MemberInfo>,
    cluster_id: u64,
    dial: &Arc<dyn Dial>,
) -> Result<(), Error> {
    let deadline = first_answer_deadline(&**dial);
    let asked = others.iter().map(async |(&id, info)| {
        let answer = ask_members(dial.clone(), info.peer_urls.clone(), false, deadline).await;
        answer.is_ok_and(|answer| answer.cluster_id == cluster_id && answer.member_id == id)
    });
    let running = join_all(asked).await;
    let Some((_, (id, info))) = running.into_iter().zip(others).find(|(runs, _)| *runs) else { return Ok(()) };
    Err(Error::Recovery(format!(
        "--force-new-cluster is for the last member, and member {id:x} runs at {}. If that one was started with the flag, it is the \
         cluster now: add this one to it anew (etcdctl member add) and start it without data. Else stop it first, and do not start \
         it again",
        info.peer_urls.join(",")
    )))
}

/// Blocks.
fn make_alone(config: &Config, me: u64, others: &BTreeMap<u64, MemberInfo>, opened: &Opened) -> Result<(), Error> {
    let member_id = format!("{me:x}");
    if others.is_empty() {
        tracing::warn!(
            member_id,
            "--force-new-cluster changes nothing: the member is the only one of its cluster already"
        );
    } else {
        let peer_urls = identity::strings(&config.initial_advertise_peer_urls);
        let Opened { log, recovered, store, applied_state, snapshots, .. } = opened;
        force_new_cluster::make_alone(me, peer_urls, log, recovered, store, applied_state.clone(), snapshots)?;
        let removed = others.keys().map(|id| format!("{id:x}")).collect::<Vec<_>>().join(",");
        tracing::warn!(
            member_id,
            removed,
            "--force-new-cluster: the member is the only one of its cluster now; leave the flag out next time"
        );
    }
    match &opened.data_dir {
        Some(data_dir) => Ok(data_dir.set_forced_alone(true)?),
        None => Ok(()),
    }
}
