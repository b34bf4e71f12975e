//! Network nemeses: partitions, packet loss and delay, between members and between members and
//! clients.

use std::time::{Duration, Instant};

use super::lane::{Fault, Outcome, offload, wait};
use super::schedule::Kind;
use crate::cluster::LinkEnd;
use crate::rng::Rng;

/// Packet loss rates, in percent.
const LOSS_PERCENT: [u64; 4] = [1, 5, 15, 30];
/// Link delays, in milliseconds.
const DELAY_MS: [u64; 4] = [10, 50, 150, 400];
/// Range of intervals at which a flapping partition toggles, in milliseconds.
const FLAP_MS: (u64, u64) = (50, 500);
/// Extra time for which a fault is held if it has not affected any packet yet.
const EXTRA_HOLD_MAX: Duration = Duration::from_secs(6);
/// Polling interval for the packet counters.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Partition topologies.
const TOPOLOGIES: [&str; 9] =
    ["halves", "leader", "leader", "ring", "bridge", "one-way", "peers-only", "client-only", "flapping"];

type Pairs = Vec<(LinkEnd, LinkEnd)>;

impl Fault<'_> {
    pub(super) async fn inject_network_fault(&mut self) -> anyhow::Result<Outcome> {
        let traffic = self.cluster.traffic();
        let (members, met) = (self.resolve_targets().await, traffic.drop_unit());
        match self.step.kind {
            Kind::Loss => {
                let percent = *self.rng.pick(&LOSS_PERCENT);
                let hit = members.clone();
                offload(move || traffic.set_loss(&hit, percent)).await??;
                self.hold().await;
                self.until_dropped().await?;
                let lost = self.heal().await?;
                Ok(Outcome { evidence: format!("{percent}% loss: {lost} {met}"), effect: lost })
            }
            Kind::Slow => {
                let delay = *self.rng.pick(&DELAY_MS);
                let hit = members.clone();
                let slow = traffic.clone();
                let how = offload(move || slow.slow(&hit, delay)).await??;
                self.hold().await;
                let until = Instant::now() + EXTRA_HOLD_MAX;
                loop {
                    let (slow, hit) = (traffic.clone(), members.clone());
                    if offload(move || slow.delayed_packets(&hit)).await?? > 0 || Instant::now() > until {
                        break;
                    }
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                let held = offload(move || traffic.clear_delay(&members)).await??;
                Ok(Outcome { evidence: format!("{how}: {held} delayed"), effect: held })
            }
            _ => self.partition(&members).await,
        }
    }

    async fn partition(&mut self, members: &[u32]) -> anyhow::Result<Outcome> {
        let shape = if self.step.kind == Kind::Isolate { "peers-only" } else { *self.rng.pick(&TOPOLOGIES) };
        let leader = members.first().copied().unwrap_or(0);
        let pairs = topology_of(shape, self.cluster.size(), leader, &mut self.rng);
        let hit: std::collections::BTreeSet<u32> =
            pairs.iter().flat_map(|(from, to)| [*from, *to]).filter_map(number).collect();
        self.windows.set_targets(self.number, &hit.into_iter().collect::<Vec<_>>());
        self.windows.cut_off(self.number, without_majority(&pairs, self.cluster.size()));
        let mut dropped = 0;
        let until = Instant::now() + Duration::from_millis(self.step.hold_ms);
        if shape == "flapping" {
            while Instant::now() < until && !*self.stop.borrow() {
                self.cut(&pairs).await?;
                wait(Duration::from_millis(self.rng.between(FLAP_MS.0, FLAP_MS.1)), &mut self.stop).await;
                dropped += self.heal().await?;
                wait(Duration::from_millis(self.rng.between(FLAP_MS.0, FLAP_MS.1)), &mut self.stop).await;
            }
        } else {
            self.cut(&pairs).await?;
            self.hold().await;
            if self.step.kind == Kind::Isolate {
                self.cluster.pad_log(leader).await?;
            }
            self.until_dropped().await?;
            dropped = self.heal().await?;
        }
        let met = self.cluster.traffic().drop_unit();
        Ok(Outcome {
            evidence: format!("{shape}: {} directed links cut, {dropped} {met}", pairs.len()),
            effect: dropped,
        })
    }

    async fn cut(&self, pairs: &Pairs) -> anyhow::Result<()> {
        let (traffic, pairs) = (self.cluster.traffic(), pairs.clone());
        Ok(offload(move || traffic.cut(&pairs)).await??)
    }

    /// Waits for a limited time until a packet is dropped.
    async fn until_dropped(&self) -> anyhow::Result<()> {
        let until = Instant::now() + EXTRA_HOLD_MAX;
        while self.dropped().await? == 0 && Instant::now() < until {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn dropped(&self) -> anyhow::Result<u64> {
        let traffic = self.cluster.traffic();
        Ok(offload(move || traffic.dropped()).await??)
    }

    async fn heal(&self) -> anyhow::Result<u64> {
        let traffic = self.cluster.traffic();
        Ok(offload(move || traffic.heal()).await??)
    }
}

fn number(party: LinkEnd) -> Option<u32> {
    match party {
        LinkEnd::Member(member) => Some(member),
        LinkEnd::Clients => None,
    }
}

/// Returns the members that lack two-way links to a majority, counting themselves.
fn without_majority(pairs: &Pairs, size: u32) -> Vec<u32> {
    let is_cut = |a: u32, b: u32| pairs.contains(&(LinkEnd::Member(a), LinkEnd::Member(b)));
    let talks = |a: u32| (0..size).filter(|b| !is_cut(a, *b) && !is_cut(*b, a)).count() as u32;
    (0..size).filter(|member| talks(*member) <= size / 2).collect()
}

/// Returns the directed links that a topology cuts. `one` is the targeted member.
fn topology_of(shape: &str, size: u32, one: u32, rng: &mut Rng) -> Pairs {
    let mut all: Vec<u32> = (0..size).collect();
    (1..all.len()).rev().for_each(|last| all.swap(last, rng.below(last as u64 + 1) as usize));
    let others: Vec<u32> = all.iter().copied().filter(|member| *member != one).collect();
    let both = |a: LinkEnd, b: LinkEnd| [(a, b), (b, a)];
    let between = |left: &[u32], right: &[u32]| -> Pairs {
        let right = right.iter().map(|member| LinkEnd::Member(*member)).collect::<Vec<_>>();
        left.iter().flat_map(|a| right.iter().flat_map(move |b| both(LinkEnd::Member(*a), *b))).collect()
    };
    let half = all.len() / 2;
    match shape {
        "halves" | "flapping" => between(&all[..half], &all[half..]),
        // Every member sees a majority, but no two see the same one.
        "ring" => {
            let seen = all.len() / 2 + 1;
            let reach = (seen - 1) / 2 + (seen - 1) % 2;
            let far = |a: usize, b: usize| {
                let apart = a.abs_diff(b);
                apart.min(all.len() - apart) > reach || (all.len() <= 3 && (a, b) == (0, 1))
            };
            let indices = 0..all.len();
            let cut = indices.flat_map(|a| (a + 1..all.len()).map(move |b| (a, b))).filter(|(a, b)| far(*a, *b));
            cut.flat_map(|(a, b)| both(LinkEnd::Member(all[a]), LinkEnd::Member(all[b]))).collect()
        }
        // Two halves, connected only through one member.
        "bridge" => {
            let middle = others.len() / 2;
            between(&others[..middle], &others[middle..])
        }
        "one-way" => {
            let outward = rng.chance(0.5);
            let pair = |other: &u32| match outward {
                true => (LinkEnd::Member(one), LinkEnd::Member(*other)),
                false => (LinkEnd::Member(*other), LinkEnd::Member(one)),
            };
            others.iter().map(pair).collect()
        }
        "client-only" => both(LinkEnd::Member(one), LinkEnd::Clients).to_vec(),
        "peers-only" => between(&[one], &others),
        // Isolated from both peers and clients.
        _ => {
            let mut pairs = between(&[one], &others);
            pairs.extend(both(LinkEnd::Member(one), LinkEnd::Clients));
            pairs
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_topology_cuts_links_but_no_self_links() {
        for shape in TOPOLOGIES {
            for size in [3, 5, 7] {
                let pairs = topology_of(shape, size, 1, &mut Rng::new(u64::from(size)));
                assert!(!pairs.is_empty(), "{shape} of {size}");
                assert!(pairs.iter().all(|(from, to)| from != to), "{shape} of {size}");
            }
        }
    }

    #[test]
    fn minority_is_derived_from_remaining_links() {
        let of = |shape, size| without_majority(&topology_of(shape, size, 1, &mut Rng::new(1)), size);
        for shape in ["leader", "peers-only", "one-way"] {
            assert_eq!(of(shape, 3), [1], "{shape}");
        }
        assert_eq!((of("halves", 3).len(), of("halves", 5).len(), of("halves", 4).len()), (1, 2, 4));
        for shape in ["ring", "bridge", "client-only"] {
            assert!(of(shape, 5).is_empty(), "{shape}");
        }
    }

    #[test]
    fn ring_leaves_every_member_a_majority() {
        for size in [3u32, 5, 7] {
            let pairs = topology_of("ring", size, 0, &mut Rng::new(1));
            for member in 0..size {
                let cut = pairs.iter().filter(|(from, _)| *from == LinkEnd::Member(member)).count() as u32;
                assert!(size - cut > size / 2, "member {member} of {size} sees {}", size - cut);
            }
        }
    }
}
