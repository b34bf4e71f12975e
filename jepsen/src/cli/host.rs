//! Selects the network and the faults that the host and the target support.

use jepsen::cluster::namespaces;
use jepsen::doctor;
use jepsen::nemesis::schedule::{self, Kind as Nemesis};
use jepsen::target::Template;

/// Re-executes this binary in a new network namespace, unless it is already in one. On a host
/// without namespaces, the harness falls back to proxies on 127.0.0.0/8.
pub fn move_into_namespace() -> anyhow::Result<()> {
    let supported = doctor::namespaces();
    if let Err(why) = &supported {
        eprintln!("jepsen: {why}; using proxies on 127.0.0.0/8 instead of network namespaces");
    }
    if !namespaces::is_in_namespace() && supported.is_ok() {
        // Only returns on failure.
        namespaces::enter().map_err(|error| anyhow::anyhow!("cannot create a network namespace: {error}"))?;
    }
    Ok(())
}

/// Returns the entries of `kinds` that this host or the target does not support, each with the
/// reason.
fn unsupported(kinds: &[Nemesis], template: &Template) -> Vec<(Nemesis, String)> {
    let chaosfs = if kinds.iter().any(|kind| kind.needs_chaosfs()) { doctor::chaosfs() } else { Ok(()) };
    let lacks = |kind: Nemesis| match kind {
        Nemesis::Clock | Nemesis::SlowResolver if !template.loads_libraries() => {
            Some("the server is statically linked".to_owned())
        }
        Nemesis::SlowResolver => doctor::resolver().err(),
        Nemesis::Clock => doctor::faketime().err(),
        kind if kind.needs_chaosfs() => chaosfs.clone().err(),
        _ => None,
    };
    kinds.iter().filter_map(|kind| lacks(*kind).map(|why| (*kind, why))).collect()
}

/// Returns the fault kinds that this host and the target support. Prints each skipped kind, unless
/// it only applies to other targets.
pub fn supported(template: &Template) -> Vec<Nemesis> {
    // Rogue peers speak kelson's peer protocol and have no certificate. Hostile clients use
    // plaintext, and they test resource limits that only kelson guarantees.
    let is_kelson = template.is_kelson();
    let listens = !template.tls && is_kelson;
    let mut kinds: Vec<Nemesis> = Nemesis::ALL.into_iter().filter(|kind| listens || !kind.needs_plaintext()).collect();
    // etcd logs synchronously.
    kinds.retain(|kind| is_kelson || *kind != Nemesis::BlockedLog);
    // etcd takes any 403 from a peer's address as proof of its own removal, and exits.
    kinds.retain(|kind| is_kelson || *kind != Nemesis::Impostor);
    let lacking = unsupported(&kinds, template);
    for (kind, why) in &lacking {
        eprintln!("jepsen: skipping nemesis {}: {why} (see `jepsen doctor`)", kind.name());
    }
    kinds.into_iter().filter(|kind| lacking.iter().all(|(lacks, _)| lacks != kind)).collect()
}

/// Resolves the values of `--nemesis`.
pub fn nemeses(names: &[String], seed: u64, template: &Template) -> anyhow::Result<Vec<Nemesis>> {
    match names {
        [one] if one == "all" => Ok(supported(template)),
        [one] if one == "swarm" => Ok(schedule::swarm(&supported(template), seed)),
        names => {
            let known =
                || Nemesis::ALL.into_iter().chain(Nemesis::SELF_HEAL).map(Nemesis::name).collect::<Vec<_>>().join(", ");
            let of = |name: &String| {
                Nemesis::of(name)
                    .ok_or_else(|| anyhow::anyhow!("unknown nemesis {name}; expected one of: all, swarm, {}", known()))
            };
            let kinds = names.iter().map(of).collect::<anyhow::Result<Vec<_>>>()?;
            // A nemesis that was requested by name must not be skipped.
            if let Some((kind, why)) = unsupported(&kinds, template).first() {
                anyhow::bail!("nemesis {} is unavailable: {why} (see `jepsen doctor`)", kind.name());
            }
            Ok(kinds)
        }
    }
}
