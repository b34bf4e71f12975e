//! Incidents that start a second history under the same IDs: a bootstrap, a restore or
//! `--force-new-cluster`.

use rustix::process::Signal;

use super::deployment::Deployment;
use crate::operator::model::integer;
use crate::operator::report::Result;

impl Deployment<'_> {
    pub fn no_volumes(&mut self) -> Result {
        let all @ [returning, others @ ..] = self.shuffled();
        if self.random.percent(40) {
            self.replace_disk(returning)?;
        }
        let (voters, real) = (self.voters(&all)?, self.state.clone());
        self.stop(&all)?;
        let volumes = all.iter().map(|at| self.unmount(*at, self.layout)).collect::<Result<Vec<_>>>()?;
        self.bootstrap(&all)?;

        self.stop(&[returning])?;
        self.check_serving(&others)?;
        self.mount(returning, &volumes[0], "mounted again")?;
        self.check_stays_out(returning, &others)?;

        // The supervisor alone brings the first member back.
        self.state = real;
        self.restart_on(&others, &volumes[1..])?;
        self.recover_as(&voters)
    }

    pub fn partial_restore(&mut self) -> Result {
        let all @ [odd, others @ ..] = self.shuffled();
        let is_majority_restored = self.random.percent(50);
        if self.random.percent(70) {
            self.replace_disk(odd)?;
        }
        self.snapshot("save", &[format!("--endpoints={}", self.hosts[odd].client.url())])?;
        let saved = self.state.clone();
        let voters = self.recover()?;

        let restored = if is_majority_restored { &all[1..] } else { &all[..1] };
        self.stop(if is_majority_restored { &all } else { restored })?;
        let mut volumes = Vec::new();
        for &at in restored {
            volumes.push(self.attach_new_disk(at)?);
            self.snapshot("restore", &[&self.identity_flags(at)[..], &["--bump-revision=0".to_owned()]].concat())?;
        }
        let newest = is_majority_restored.then(|| std::mem::replace(&mut self.state, saved));
        if is_majority_restored {
            self.start(&others)?;
        }
        self.check_serving(&others)?;
        self.check_stays_out(odd, &others)?;

        // The operator undoes the restore.
        if let Some(newest) = newest {
            self.state = newest;
        }
        self.restart_on(restored, &volumes)?;
        self.recover_as(&voters)
    }

    pub fn leftover_flag(&mut self) -> Result {
        let all @ [forced, others @ ..] = self.shuffled();
        // A killed follower may lack the last writes, which the flag would then discard.
        self.stop_with(&all, Signal::TERM)?;
        self.note(format!("give {} --force-new-cluster, and leave it there", self.hosts[forced].name));
        self.hosts[forced].flag = Some("--force-new-cluster");
        self.start(&[forced])?;
        // The flag bumps the revision by an amount that the clock decides.
        let response = self.request(&[forced], "kv/range", r#"{"key":"AA=="}"#, &[])?;
        self.state.revision = integer(&response["header"]["revision"]).max(self.state.revision + 1);
        self.check_serving(&[forced])?;
        for (position, &at) in all.iter().enumerate().skip(1) {
            self.attach_new_disk(at)?;
            self.add_member(at, &all[..position])?;
        }
        self.replace_disk(forced)?;

        // It misses some writes, and starts while no running peer can keep the flag from acting.
        let voters = self.voters(&all)?;
        self.stop(&[forced])?;
        self.write(&others)?;
        self.stop(&others)?;
        self.start(&[forced])?;
        self.observe(&[forced])?;
        self.start(&others)?;
        self.recover_as(&voters)?;

        self.note("remove the flag");
        self.hosts[forced].flag = None;
        self.stop(&[forced])?;
        self.start(&[forced])?;
        self.recover_as(&voters)
    }
}
