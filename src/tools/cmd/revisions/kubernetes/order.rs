//! Selects the keys of `undo --namespace`, and orders the writes of any undo of Kubernetes objects.
//!
//! - A Namespace is written last. Until then, the API server's `NamespaceLifecycle` admission
//!   rejects every creation in it, so no controller can replace an object that is still to come.
//! - Deletions are admitted, and the garbage collector deletes an object whose owner is absent. So
//!   each object is written after its owners.
//! - The owners of an object that is encrypted or in CBOR are unknown. Such objects follow the others.

use std::collections::{BTreeSet, HashMap, HashSet};

use kelson_base::proto::Record;

use super::super::scan::{Difference, Differences, Source};
use super::super::writer::Writer;
use super::super::{Keys, failure};
use super::layout::{NAMESPACES, Root};
use super::{Metadata, Object};
use crate::args::ExitError;
use crate::args::quote::quote;

/// Limit on the length of a chain of owners, which ends the ordering of a cycle.
const CHAIN_MAX: usize = 32;
/// The depth of an object whose owners are unknown.
const OPAQUE_DEPTH: usize = CHAIN_MAX + 1;
const NAMESPACE_DEPTH: usize = usize::MAX;
/// The built-in resources whose controllers create other objects.
const WORKLOADS: [&[u8]; 7] =
    [b"deployments/", b"statefulsets/", b"daemonsets/", b"cronjobs/", b"controllers/", b"replicasets/", b"jobs/"];

/// The keys that an undo compares.
pub(crate) struct Selection {
    ranges: Vec<Keys>,
    /// The Pods of a namespace.
    pods: Option<Keys>,
    /// The UIDs of the objects that are gone, and are left to their controllers.
    left_out: HashSet<String>,
}

impl Selection {
    pub(crate) fn of(keys: Keys) -> Self {
        Self { ranges: vec![keys], pods: None, left_out: HashSet::new() }
    }

    /// Selects the namespace `name` and its objects.
    ///
    /// # Errors
    /// Fails if the namespace controller would delete the restored objects.
    pub(crate) async fn of_namespace(
        root: &Root,
        name: &str,
        old: &Source<'_>,
        new: &Source<'_>,
    ) -> Result<Self, ExitError> {
        let namespace = Keys::single(&root.key(&[NAMESPACES, name.as_bytes()]));
        check_namespace(&namespace, old, new).await?;
        let mut resources = root.resources(old).await?;
        resources.extend(root.resources(new).await?);
        resources.remove(b"events/".as_slice());
        // Among unrelated objects, claims and Secrets precede the workloads that use them. That
        // matters if the namespace exists, because its controllers can then create objects.
        let mut resources = Vec::from_iter(resources);
        resources.sort_by_key(|resource| (resource.contains(&b'.'), WORKLOADS.contains(&resource.as_slice())));
        let objects = |resource: &[u8]| Keys::starting_with(&root.key(&[resource, name.as_bytes(), b"/"]));
        let ranges = resources.iter().map(|resource| objects(resource)).chain([namespace]).collect();
        let mut selection = Self { ranges, pods: Some(objects(b"pods/")), left_out: HashSet::new() };
        let mut ranges = vec![objects(b"pods/")];
        for _ in 0..CHAIN_MAX {
            if !selection.leave_out(&ranges, [old, new]).await? {
                break;
            }
            ranges.clone_from(&selection.ranges);
        }
        Ok(selection)
    }

    /// Adds the objects in `ranges` to `left_out`. Returns true if it has grown.
    async fn leave_out(&mut self, ranges: &[Keys], [old, new]: [&Source<'_>; 2]) -> Result<bool, ExitError> {
        let count = self.left_out.len();
        let uid = |record: Record| Some(Metadata::of(record.value())?.uid);
        for range in ranges {
            let mut differences = Differences::new(range, old.clone(), new.clone());
            while let Some(Difference { old, new }) = differences.next().await? {
                let earlier = old.filter(|record| self.is_recreated(record)).and_then(uid);
                if earlier != new.and_then(uid) {
                    self.left_out.extend(earlier);
                }
            }
        }
        Ok(self.left_out.len() > count)
    }

    /// Passes the keys to `writer` by ascending depth, each range after the previous one has been
    /// written. A key without a depth has 0. Returns true if either state has any key.
    pub(crate) async fn write(
        &self,
        writer: &mut Writer<'_>,
        depths: &HashMap<Vec<u8>, usize>,
        [old, new]: [&Source<'_>; 2],
    ) -> Result<bool, ExitError> {
        let range_of = |key: &[u8]| self.ranges.iter().position(|range| range.contains(key));
        let mut stages: BTreeSet<_> = (0..self.ranges.len()).map(|range| (0, range)).collect();
        stages.extend(depths.iter().filter_map(|(key, depth)| Some((*depth, range_of(key)?))));
        let mut has_keys = false;
        for (depth, range) in stages {
            let is_selected =
                |record: &Record| depths.get(record.key()).copied().unwrap_or(0) == depth && !self.is_recreated(record);
            let mut differences = Differences::new(&self.ranges[range], old.clone(), new.clone());
            writer.run(&mut differences, &is_selected).await?;
            has_keys |= differences.has_found_keys();
        }
        Ok(has_keys)
    }

    /// A restored Pod would claim to be ready at an address that it no longer has. The garbage
    /// collector would delete the objects that only such Pods own.
    fn is_recreated(&self, record: &Record) -> bool {
        let Some(pods) = &self.pods else { return false };
        let Some(metadata) = Metadata::of(record.value()) else { return false };
        let owners = metadata.owners();
        (pods.contains(record.key()) && metadata.has_controller())
            || (!owners.is_empty() && owners.iter().all(|owner| self.left_out.contains(&owner.uid)))
    }
}

async fn check_namespace(namespace: &Keys, old: &Source<'_>, new: &Source<'_>) -> Result<(), ExitError> {
    let key = quote(&namespace.key);
    let revision = old.revision();
    let Some(earlier) = old.first(namespace).await? else {
        return Err(failure(format!(
            "the namespace did not exist at revision {revision}: check --namespace and --etcd-prefix, or find its \
             versions with kelson history {key}"
        )));
    };
    if Metadata::is_terminating_value(earlier.value()) {
        return Err(failure(format!(
            "the namespace was already being deleted at revision {revision}: omit --to, or pass an earlier one"
        )));
    }
    if new.first(namespace).await?.is_some_and(|current| Metadata::is_terminating_value(current.value())) {
        return Err(failure("the namespace is still being deleted: wait until it is gone"));
    }
    Ok(())
}

/// Returns the depth of each object, which exceeds that of its restored owners.
pub(super) fn find_depths(objects: &[Object]) -> Vec<usize> {
    let mut depths = vec![0_usize; objects.len()];
    for _ in 0..CHAIN_MAX {
        let depth = |object: &Object| match object.uid {
            _ if object.resource == NAMESPACES => NAMESPACE_DEPTH,
            None => OPAQUE_DEPTH,
            Some(_) => object.restored_owners.iter().map(|at| depths[*at].saturating_add(1)).max().unwrap_or(0),
        };
        let next: Vec<usize> = objects.iter().map(depth).collect();
        if next == depths {
            break;
        }
        depths = next;
    }
    depths
}
