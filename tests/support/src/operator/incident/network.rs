//! Incidents in the network: an address that passes to a second cluster, and one-sided links.

use std::io;
use std::path::Path;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use serde_json::json;

use super::deployment::Deployment;
use super::host::TOKEN;
use super::relay::Link;
use crate::operator::report::{Failure, Kind, Result};

const TRANSFER: &str = "autopilot transfers leadership";
/// Enough for a leader that does not back off to try three transfers.
const TRANSFER_POLLS: u32 = 4000;
/// The first transfer may rest on reports from before the links were cut.
const TRANSFERS_MAX: usize = 1;

impl Deployment<'_> {
    pub fn reused_address(&mut self) -> Result {
        let [wiped, moved, third] = self.shuffled();
        let other = self.add_host('x')?;
        self.swap_addresses(moved, other, &[wiped, third])?;

        // Two clusters that both leave the token at its default share it.
        self.hosts[other].token = self.random.pick(&["test", "test", TOKEN]);
        self.hosts[other].initial_cluster = self.initial_cluster(&[other]);
        self.note(format!("bootstrap a second cluster at the old address, with the token {}", self.hosts[other].token));
        let mut parked = self.state.clone();
        self.bootstrap(&[other])?;
        std::mem::swap(&mut self.state, &mut parked);

        // Both still have the old address in `--initial-cluster`.
        self.replace_disk(wiped)?;
        self.stop(&[third])?;
        self.start(&[third])?;
        self.recover()?;

        std::mem::swap(&mut self.state, &mut parked);
        self.check_serving(&[other])?;
        self.voters(&[other])?;
        self.state = parked;
        self.stop(&[other])?;
        self.swap_addresses(moved, other, &[wiped, third])
    }

    /// Moves a member to the address of the stopped host `to`, which gets the old address.
    fn swap_addresses(&mut self, at: usize, to: usize, others: &[usize]) -> Result {
        let body = json!({ "ID": self.member_id(at)?, "peerURLs": [self.peer_url(to)] }).to_string();
        self.note(format!("member update {}", self.hosts[at].name));
        self.stop(&[at])?;
        self.request(others, "cluster/member/update", &body, &[])?;
        let (members, rest) = self.hosts.split_at_mut(to);
        std::mem::swap(&mut members[at].peer, &mut rest[0].peer);
        self.hosts[at].initial_cluster = self.initial_cluster(&self.all());
        self.start(&[at])?;
        self.recover().map(drop)
    }

    /// Blocks `links`, and opens all others.
    fn block(&mut self, links: &[Link]) {
        let names: Vec<_> =
            links.iter().map(|(from, to)| format!("{} to {}", self.hosts[*from].name, self.hosts[*to].name)).collect();
        self.note(format!("blocked connections: [{}]", names.join(", ")));
        self.relays.as_ref().expect("a schedule that cuts links has relays").block(links);
    }

    pub fn one_sided_link(&mut self) -> Result {
        let all @ [at, second, third] = self.shuffled();
        let voters = self.voters(&all)?;
        let choices: [&[Link]; 4] =
            [&[(at, second)], &[(second, at)], &[(at, second), (at, third)], &[(second, at), (third, at)]];
        let links = self.random.pick(&choices);
        self.block(links);
        self.write(&all)?;
        if self.random.percent(50) {
            self.stop(&[at])?;
            self.start(&[at])?;
        }
        self.observe(&all)?;
        self.write(&all)?;
        self.block(&[]);
        self.recover_as(&voters)
    }

    pub fn cut_off_leader(&mut self) -> Result {
        let all = self.all();
        let (preferred, deputy, voters) = (all[0], all[1], self.voters(&all)?);
        self.stop(&[preferred, deputy])?;
        self.hosts[preferred].flag = Some("--leader-priority=3");
        self.hosts[deputy].flag = Some("--leader-priority=2");
        let mut links: Vec<Link> = all[2..].iter().map(|at| (preferred, *at)).collect();
        if self.random.percent(50) {
            links.extend(all[2..].iter().map(|at| (*at, preferred)));
        }
        self.block(&links);
        self.start(&[preferred, deputy])?;
        self.until("the member with the second priority does not lead", |this| {
            Ok(this.call(deputy, "maintenance/status", "{}").and_then(|status| {
                if status["leader"] == status["header"]["member_id"] { Ok(()) } else { Err(status.to_string()) }
            }))
        })?;
        let deadline = self.polls + TRANSFER_POLLS;
        while self.polls < deadline {
            self.supervise()?;
        }
        let transfers = self.hosts[deputy].output().matches(TRANSFER).count();
        if transfers > TRANSFERS_MAX {
            return Err(Failure::new(Kind::Unstable, format!("{transfers} transfers to a member without a quorum")));
        }
        self.check_serving(&all[1..])?;
        self.block(&[]);
        self.recover_as(&voters)
    }
}

/// Writes a CA and one peer certificate to `dir`, and returns the flags for them. Both clusters use
/// them, because only a certificate can admit a member that a cluster does not list.
pub fn peer_tls_flags(dir: &Path) -> io::Result<Vec<String>> {
    let generate = || -> std::result::Result<_, rcgen::Error> {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "peer CA");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let (authority, key) = (CertifiedIssuer::self_signed(params, KeyPair::generate()?)?, KeyPair::generate()?);
        let cert = CertificateParams::new(["127.0.0.1".to_owned()])?.signed_by(&key, &authority)?;
        Ok([("trusted-ca", authority.pem()), ("cert", cert.pem()), ("key", key.serialize_pem())])
    };
    let mut flags = vec!["--peer-client-cert-auth".to_owned()];
    for (name, pem) in generate().map_err(io::Error::other)? {
        let file = dir.join(format!("{name}.pem"));
        std::fs::write(&file, pem)?;
        flags.push(format!("--peer-{name}-file={}", file.display()));
    }
    Ok(flags)
}
