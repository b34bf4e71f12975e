//! Orders the writes of `undo --namespace`, so that running controllers do not interfere.
//!
//! - The Namespace is written last. Until then, the API server's `NamespaceLifecycle` admission
//!   rejects every creation in it, so no controller can replace an object that is still to come.
//! - Deletions are admitted, and the garbage collector deletes an object whose owner is absent. So
//!   each object is written after its owners.
//! - The collector also remembers deleted owners by UID (its `absentOwnerCache`). If it sees an object
//!   before that object's owner, it checks the owner against this cache, and deletes an owner that is
//!   itself owned. Each resource has its own watch, so a pause precedes each depth from the second on.
//! - The owners of an object that the API server has encrypted are unknown. Such objects follow the
//!   others, in the order in which their resources usually own each other.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::Duration;

use kelson::proto::Record;

use super::metadata::{Metadata, Owner};
use super::scan::{Differences, Scan, Source};
use super::scope::Scope;
use super::writer::Writer;
use super::{Keys, failure, warn};
use crate::args::ExitError;
use crate::args::quote::quote;
use crate::common::plural;

/// Limits on the objects and the resources, whose names are kept in memory.
const OBJECTS_MAX: usize = 1_000_000;
const RESOURCES_MAX: usize = 100_000;
/// Limit on the length of a chain of owners, which ends the ordering of a cycle.
const CHAIN_MAX: usize = 32;
/// The depth of an encrypted object.
const OPAQUE_DEPTH: usize = CHAIN_MAX + 1;
/// The time that the garbage collector gets to see the owners, before their dependents are written.
const OWNER_DELAY: Duration = Duration::from_secs(2);
/// The built-in resources that own others, each before the resources that it owns.
const OWNERS: [&str; 10] = [
    "deployments/",
    "statefulsets/",
    "daemonsets/",
    "cronjobs/",
    "controllers/",
    "replicasets/",
    "jobs/",
    "services/specs/",
    "services/endpoints/",
    "serviceaccounts/",
];

struct Object {
    key: Vec<u8>,
    /// `None` if the object is encrypted.
    uid: Option<String>,
    owners: Vec<Owner>,
}

/// The objects of one resource that have the same depth. Stages are written in ascending order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Stage {
    depth: usize,
    rank: usize,
    prefix: Vec<u8>,
}

impl Stage {
    fn new(scope: &Scope, resource: &[u8], depth: usize) -> Self {
        let position = OWNERS.iter().position(|owner| owner.as_bytes() == resource).unwrap_or(OWNERS.len());
        let rank = if resource.contains(&b'.') { 0 } else { position + 1 };
        // Among unrelated objects, claims and Secrets precede the workloads that use them. That
        // matters if the namespace exists, because its controllers can then create objects.
        let rank = if depth == OPAQUE_DEPTH { rank } else { usize::MAX - rank };
        Self { depth, rank, prefix: scope.objects_prefix(resource) }
    }
}

pub(super) struct Order {
    stages: BTreeSet<Stage>,
    /// The depth of each earlier object, which exceeds that of its owners.
    depths: HashMap<Vec<u8>, usize>,
    /// The prefix of the Pods.
    pods: Vec<u8>,
    namespace: Keys,
}

impl Order {
    /// Reads the namespace's objects in the earlier state.
    ///
    /// # Errors
    /// Fails if the namespace controller would delete the restored objects.
    pub async fn read(scope: &Scope, old: &Source<'_>, new: &Source<'_>) -> Result<Self, ExitError> {
        let namespace = Keys::single(&scope.namespace_key());
        check_namespace(&namespace, old, new).await?;
        let mut resources = find_resources(scope, old).await?;
        resources.extend(find_resources(scope, new).await?);
        resources.remove(b"events/".as_slice());

        let mut objects = Vec::new();
        let mut stages = BTreeSet::new();
        let mut unordered = 0;
        for resource in &resources {
            // This stage also has the objects that were created since.
            stages.insert(Stage::new(scope, resource, 0));
            let mut scan = Scan::new(&Keys::starting_with(&scope.objects_prefix(resource)), old.clone());
            while let Some(record) = scan.next().await? {
                if objects.len() == OBJECTS_MAX {
                    return Err(failure(format!("the namespace has over {OBJECTS_MAX} objects: use --prefix")));
                }
                let metadata = Metadata::of(record.value());
                if resource == b"pods/" && metadata.as_ref().is_some_and(Metadata::has_controller) {
                    continue;
                }
                unordered += usize::from(metadata.is_none() && resource.contains(&b'.'));
                let owners = metadata.as_ref().map(Metadata::owners).unwrap_or_default();
                objects.push(Object { key: record.key().to_vec(), uid: metadata.map(|metadata| metadata.uid), owners });
            }
        }
        if unordered > 0 {
            warn(&format!(
                "cannot read the owners of {}: if any has an owner, stop kube-controller-manager while you apply the \
                 plan",
                plural(unordered, "custom resource")
            ));
        }
        let mut depths = HashMap::new();
        for (depth, object) in find_depths(&objects).into_iter().zip(objects) {
            stages.extend(scope.resource(&object.key).map(|resource| Stage::new(scope, resource, depth)));
            depths.insert(object.key, depth);
        }
        if depths.values().any(|depth| *depth > 1 && *depth != OPAQUE_DEPTH) {
            warn(
                "some owners have owners themselves, and a lagging garbage collector can delete them again: restart \
                 kube-controller-manager before you apply the plan",
            );
        }
        Ok(Self { stages, depths, pods: scope.objects_prefix(b"pods/"), namespace })
    }

    /// Passes the stages to `writer`, each after the previous one has been written.
    pub async fn write(&self, writer: &mut Writer<'_>, old: &Source<'_>, new: &Source<'_>) -> Result<(), ExitError> {
        let mut depth = 1;
        for stage in &self.stages {
            if stage.depth > depth && writer.is_applying() {
                depth = stage.depth;
                tokio::time::sleep(OWNER_DELAY).await;
            }
            // A restored Pod would claim to be ready at an address that it no longer has.
            let is_recreated = |record: &Record| {
                stage.prefix == self.pods && Metadata::of(record.value()).is_some_and(|pod| pod.has_controller())
            };
            let is_selected = |record: &Record| {
                self.depths.get(record.key()).copied().unwrap_or(0) == stage.depth && !is_recreated(record)
            };
            let keys = Keys::starting_with(&stage.prefix);
            writer.run(&mut Differences::new(&keys, old.clone(), new.clone()), &is_selected).await?;
        }
        writer.run(&mut Differences::new(&self.namespace, old.clone(), new.clone()), &|_| true).await
    }
}

async fn check_namespace(namespace: &Keys, old: &Source<'_>, new: &Source<'_>) -> Result<(), ExitError> {
    let is_terminating = |record: &Record| Metadata::of(record.value()).is_some_and(|one| one.is_terminating());
    let key = quote(&namespace.key);
    let revision = old.revision();
    let Some(earlier) = old.first(namespace).await? else {
        return Err(failure(format!(
            "the namespace did not exist at revision {revision}: check --namespace and --etcd-prefix, or find its \
             versions with kelson history {key}"
        )));
    };
    if is_terminating(&earlier) {
        return Err(failure(format!(
            "the namespace was already being deleted at revision {revision}: pass an earlier --to, which kelson \
             history {key} helps to find"
        )));
    }
    if Metadata::of(earlier.value()).is_none() {
        warn("the Namespace object cannot be read: check that its deletion began after --to, and has finished");
    }
    match new.first(namespace).await? {
        Some(current) if is_terminating(&current) => {
            return Err(failure("the namespace is still being deleted: wait until it is gone"));
        }
        Some(_) => warn("the namespace exists, so its controllers can change objects before they are written"),
        None => {}
    }
    Ok(())
}

/// Lists the resources that have any object, by reading one key of each.
async fn find_resources(scope: &Scope, source: &Source<'_>) -> Result<BTreeSet<Vec<u8>>, ExitError> {
    let mut resources = BTreeSet::new();
    let mut rest = scope.keys();
    for _ in 0..RESOURCES_MAX {
        let Some(record) = source.first(&rest).await? else { return Ok(resources) };
        rest.key = match scope.resource(record.key()) {
            Some(resource) => {
                resources.insert(resource.to_vec());
                Keys::starting_with(&[&scope.prefix, resource].concat()).range_end
            }
            None => [record.key(), &[0]].concat().into(),
        };
    }
    Err(failure(format!("found over {RESOURCES_MAX} resources: check --etcd-prefix")))
}

fn find_depths(objects: &[Object]) -> Vec<usize> {
    let uids = objects.iter().enumerate().filter_map(|(position, object)| Some((object.uid.as_deref()?, position)));
    let positions: HashMap<&str, usize> = uids.collect();
    let opaque = objects.iter().filter(|object| object.uid.is_none());
    let opaque_names: HashSet<&[u8]> = opaque.filter_map(|one| one.key.rsplit(|byte| *byte == b'/').next()).collect();
    let mut depths = vec![0; objects.len()];
    for _ in 0..CHAIN_MAX {
        let depth_below = |owner: &Owner| match positions.get(owner.uid.as_str()) {
            Some(position) => depths[*position] + 1,
            None if opaque_names.contains(owner.name.as_bytes()) => OPAQUE_DEPTH + 1,
            // The owner is cluster-scoped, or was gone already.
            None => 0,
        };
        let depth = |object: &Object| match object.uid {
            Some(_) => object.owners.iter().map(depth_below).max().unwrap_or(0),
            None => OPAQUE_DEPTH,
        };
        let next: Vec<usize> = objects.iter().map(depth).collect();
        if next == depths {
            break;
        }
        depths = next;
    }
    depths
}
