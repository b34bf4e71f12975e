//! Network fault injection among members and clients: directional partitions, packet loss and
//! latency.
//!
//! With namespaces, nftables drops packets on the bridge and `tc` slows links down. Their counters
//! prove that a fault took effect. Without namespaces, the proxies do both jobs.

use std::io;
use std::time::Duration;

pub use super::link_end::LinkEnd;
use super::namespaces::{address, tool, veth_name};
use super::proxy::Links;

/// The number of packets or chunks that a fault dropped or delayed.
pub type Dropped = u64;

/// Injects network faults. Calls block for tens of milliseconds, so keep them off the main thread.
#[derive(Clone)]
pub enum Traffic {
    /// Uses the bridge in the harness's namespace.
    Bridge,
    /// Uses the loopback proxies.
    Proxies(Links),
}

/// Creates and flushes the nftables chains. Frames from members pass through `pre`, and frames from
/// clients through `out`.
const CHAINS: &str = "add table bridge jepsen
add chain bridge jepsen pre { type filter hook prerouting priority 0; }
add chain bridge jepsen out { type filter hook output priority 0; }
flush chain bridge jepsen pre
flush chain bridge jepsen out
";

/// Drops the members' SYN packets. The table is separate, so that healing a partition keeps it.
const NO_CONNECT: &str = "add table bridge connects
add chain bridge connects pre { type filter hook prerouting priority -1; }
add rule bridge connects pre tcp flags & (syn | ack) == syn counter drop
";

impl Traffic {
    /// Blocks traffic for each `(from, to)` pair, replacing any earlier partition.
    pub fn cut(&self, pairs: &[(LinkEnd, LinkEnd)]) -> io::Result<()> {
        if let Self::Proxies(links) = self {
            links.cut(pairs);
            return Ok(());
        }
        let rule = |(from, to): &(LinkEnd, LinkEnd)| {
            let (source, target) = (from.address(), to.address());
            format!("add rule bridge jepsen {} ip saddr {source} ip daddr {target} counter drop\n", chain(*from))
        };
        self.apply(&pairs.iter().map(rule).collect::<String>())
    }

    /// Drops `percent` of the packets to and from `members`.
    pub fn set_loss(&self, members: &[u32], percent: u64) -> io::Result<()> {
        if let Self::Proxies(links) = self {
            links.set_loss(members, percent);
            return Ok(());
        }
        let rules = members.iter().map(|member| {
            let address = address(*member);
            let lost = format!("numgen random mod 100 < {percent} counter drop");
            format!(
                "add rule bridge jepsen pre ip saddr {address} {lost}\n\
                 add rule bridge jepsen pre ip daddr {address} {lost}\n\
                 add rule bridge jepsen out ip daddr {address} {lost}\n"
            )
        });
        self.apply(&rules.collect::<String>())
    }

    /// Makes new connections between members fail. Established ones and clients are unaffected.
    pub fn block_connects(&self) -> io::Result<()> {
        if let Self::Proxies(links) = self {
            links.block_connects();
            return Ok(());
        }
        tool("nft", &["-f", "-"], NO_CONNECT).map(drop)
    }

    /// Undoes [`Traffic::block_connects`] and returns the number of failed attempts.
    pub fn allow_connects(&self) -> io::Result<Dropped> {
        if let Self::Proxies(links) = self {
            return Ok(links.allow_connects());
        }
        let listed = tool("nft", &["list", "table", "bridge", "connects"], "")?;
        tool("nft", &["delete", "table", "bridge", "connects"], "")?;
        Ok(numbers_after(&listed, "counter packets "))
    }

    fn apply(&self, rules: &str) -> io::Result<()> {
        tool("nft", &["-f", "-"], &format!("{CHAINS}{rules}")).map(drop)
    }

    /// Returns the unit of [`Traffic::dropped`] for reports. Proxies delay data instead of
    /// dropping it.
    pub fn drop_unit(&self) -> &'static str {
        match self {
            Self::Bridge => "packets dropped",
            Self::Proxies(_) => "chunks delayed",
        }
    }

    /// Returns the number of packets that the active rules have dropped.
    pub fn dropped(&self) -> io::Result<Dropped> {
        if let Self::Proxies(links) = self {
            return Ok(links.held());
        }
        let listed = tool("nft", &["list", "table", "bridge", "jepsen"], "")?;
        Ok(numbers_after(&listed, "counter packets "))
    }

    /// Removes all rules and returns the number of packets they dropped.
    pub fn heal(&self) -> io::Result<Dropped> {
        if let Self::Proxies(links) = self {
            return Ok(links.heal());
        }
        let dropped = self.dropped()?;
        self.apply("")?;
        Ok(dropped)
    }

    /// Slows traffic to `members` and returns a description of the method. Uses netem (delay, loss,
    /// duplication and reordering) if the kernel has it, and otherwise limits bandwidth so that
    /// packets queue.
    pub fn slow(&self, members: &[u32], delay_ms: u64) -> io::Result<String> {
        if let Self::Proxies(links) = self {
            links.slow(members, Duration::from_millis(delay_ms));
            return Ok(format!("{delay_ms} ms per chunk"));
        }
        let delay = format!("{delay_ms}ms");
        let jitter = format!("{}ms", delay_ms / 2);
        let netem = ["netem", "delay", &delay, &jitter, "25%", "loss", "1%", "duplicate", "1%", "reorder", "10%"];
        let rate = format!("{}kbit", (2_000 / delay_ms.max(10)).max(32));
        let tbf = ["tbf", "rate", &rate, "burst", "8kb", "latency", "400ms"];
        let mut how = String::new();
        for member in members {
            let veth_name = veth_name(*member);
            let with = |kind: &[&str]| {
                let words: Vec<&str> =
                    ["qdisc", "replace", "dev", &veth_name, "root"].iter().chain(kind).copied().collect();
                tool("tc", &words, "")
            };
            how = match with(&netem) {
                Ok(_) => format!("netem, {delay} ± {jitter}"),
                Err(_) => with(&tbf).map(|_| format!("bandwidth {rate}"))?,
            };
        }
        Ok(how)
    }

    /// Undoes [`Traffic::slow`] and returns the number of packets delayed or dropped.
    pub fn clear_delay(&self, members: &[u32]) -> io::Result<Dropped> {
        if let Self::Proxies(links) = self {
            return Ok(links.heal());
        }
        let held = self.delayed_packets(members)?;
        for member in members {
            tool("tc", &["qdisc", "delete", "dev", &veth_name(*member), "root"], "")?;
        }
        Ok(held)
    }

    /// Returns the number of packets that slow links have delayed or dropped so far.
    pub fn delayed_packets(&self, members: &[u32]) -> io::Result<Dropped> {
        if let Self::Proxies(links) = self {
            return Ok(links.held());
        }
        let mut held = 0;
        for member in members {
            let counters = tool("tc", &["-s", "qdisc", "show", "dev", &veth_name(*member)], "")?;
            held += numbers_after(&counters, "overlimits ") + numbers_after(&counters, "(dropped ");
            if counters.contains("netem") {
                held += numbers_after(&counters, "bytes ");
            }
        }
        Ok(held)
    }
}

fn chain(from: LinkEnd) -> &'static str {
    match from {
        LinkEnd::Member(_) => "pre",
        LinkEnd::Clients => "out",
    }
}

/// Sums the numbers that directly follow each occurrence of `words`.
fn numbers_after(text: &str, words: &str) -> u64 {
    let number = |rest: &str| rest.chars().take_while(char::is_ascii_digit).collect::<String>().parse::<u64>();
    text.split(words).skip(1).filter_map(|rest| number(rest).ok()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_summed() {
        let listed = "ip saddr 1 counter packets 12 bytes 700 drop\nip saddr 2 counter packets 30 bytes 1 drop";
        assert_eq!(numbers_after(listed, "counter packets "), 42);
        assert_eq!(numbers_after("nothing", "counter packets "), 0);
    }
}
