//! The `control-plane` workload: the updates and gets that API servers send for Pods and Leases.

use std::time::Duration;

use kelson_base::clock::Clock;

use super::client::{ModRevisions, guarded_put, stamp};
use super::grpc::{Channel, Error, Method};
use super::measure::Turn;
use super::objects::SAMPLE;
use super::options::Options;
use super::random::Random;
use super::wire::{Fields, Message};

/// The resources that are updated and watched.
pub const RESOURCES: [&str; 2] = ["pods", "leases"];
const WRITES_PER_POD_UPDATE: u64 = 3;

/// Returns the prefix of a resource's keys.
pub fn prefix(options: &Options, resource: &str) -> String {
    format!("{}{resource}/", options.prefix)
}

struct Object {
    index: u64,
    key: Vec<u8>,
    mod_revision: i64,
}

/// One client's share of the objects. No other client updates them, so every guard holds.
pub struct Share {
    objects: [Vec<Object>; RESOURCES.len()],
    is_encrypted: bool,
}

impl Share {
    /// Selects the objects of client `id`.
    pub fn new(options: &Options, id: u64, known: &ModRevisions) -> Result<Self, Error> {
        let objects = RESOURCES.map(|resource| {
            let prefix = prefix(options, resource);
            let all = known.iter().filter(|(key, _)| key.starts_with(prefix.as_bytes())).zip(0..);
            let own = all.skip(id as usize).step_by(options.clients);
            own.map(|((key, &mod_revision), index)| Object { index, key: key.clone(), mod_revision }).collect()
        });
        if objects.iter().any(Vec::is_empty) {
            return Err(Error::Malformed("each client needs a key in pods/ and in leases/; run fill first"));
        }
        Ok(Self { objects, is_encrypted: options.encrypted })
    }

    /// Updates a random object. If it is a Pod, reads it back and returns the time of that get.
    pub async fn update(
        &mut self,
        channel: &mut Channel,
        clock: &Clock,
        random: &mut Random,
        turn: Turn,
    ) -> Result<Option<Duration>, Error> {
        // Clients take turns in order, so a fixed position would send all Pods to one member.
        let position = Random::new(turn.index / WRITES_PER_POD_UPDATE).below(WRITES_PER_POD_UPDATE);
        let is_pod = turn.index % WRITES_PER_POD_UPDATE == position;
        let resource = usize::from(!is_pod);
        let choice = random.below(self.objects[resource].len() as u64);
        let object = &mut self.objects[resource][choice as usize];
        let mut value = SAMPLE.object(RESOURCES[resource], object.index, self.is_encrypted, random);
        stamp(&mut value, turn);
        object.mod_revision = guarded_put(channel, &object.key, &value, object.mod_revision).await?;
        if !is_pod {
            return Ok(None);
        }
        let started = clock.now();
        let response = channel.unary(Method::Range, Message::with_capacity(64).bytes(1, &object.key).frame()).await?;
        if Fields::bytes(&response, 2).and_then(|record| Fields::bytes(record, 5)) != Some(&value) {
            return Err(Error::Malformed("a get did not return the value of the last update"));
        }
        Ok(Some(clock.now() - started))
    }
}
