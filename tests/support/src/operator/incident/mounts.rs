//! Incidents in which a volume of the cluster's own history is late, absent or in the wrong place.

use rustix::process::Signal;

use super::deployment::Deployment;
use super::volumes::{DATA, Volumes, WAL};
use crate::operator::report::Result;

impl Deployment<'_> {
    fn choose_mount_points(&mut self) -> &'static [&'static str] {
        let choices: [&[&str]; 4] = [&[WAL], &[WAL], &[DATA], &[DATA, WAL]];
        if self.layout.contains(&WAL) { self.random.pick(&choices) } else { self.layout }
    }

    /// Returns true if a member without these volumes cannot be told from a wiped one, and so heals.
    fn looks_wiped(&self, missing: &[&str]) -> bool {
        missing == self.layout && self.root_file_system.is_none()
    }

    pub fn late_mount(&mut self) -> Result {
        let (all, missing) = (self.shuffled(), self.choose_mount_points());
        let count = match self.random.pick(&[1, 2, 2, 3]) {
            // These two cases are `returning_volume` and `no_volumes`.
            1 if self.looks_wiped(missing) => 2,
            3 if missing == self.layout => 2,
            count => count,
        };
        let (late, voters) = (&all[..count], self.voters(&all)?);
        self.stop(&all)?;
        let volumes = late.iter().map(|at| self.unmount(*at, missing)).collect::<Result<Vec<_>>>()?;
        self.start(&all)?;
        self.observe(late)?;
        // A waiting member must notice its volume by itself. One in a restart loop gets it between
        // two starts.
        let looping: Vec<usize> = late.iter().copied().filter(|at| !self.hosts[*at].is_waiting()).collect();
        looping.iter().try_for_each(|at| self.stop_with(&[*at], Signal::KILL))?;
        for (at, volumes) in late.iter().zip(&volumes) {
            self.mount(*at, volumes, "mounted late")?;
        }
        looping.iter().try_for_each(|at| self.start(&[*at]))?;
        // The first mount restores the quorum, which may then replace a member that looks wiped.
        if self.looks_wiped(missing) { self.recover().map(drop) } else { self.recover_as(&voters) }
    }

    pub fn returning_volume(&mut self) -> Result {
        let ([first, second, third], missing) = (self.shuffled(), self.choose_mount_points());
        if self.looks_wiped(missing) {
            // Such a member heals, and its volume is then stale. Two stale volumes at once would
            // cost the quorum, so each returns while the others are healthy.
            for (at, other) in [(first, second), (second, first)] {
                let volumes = self.restart_without(at, missing)?;
                self.check_serving(&[other, third])?;
                self.restart_on(&[at], &[volumes])?;
                self.recover()?;
            }
            return Ok(());
        }
        let voters = self.voters(&self.all())?;
        let first_volumes = self.restart_without(first, missing)?;
        self.check_serving(&[second, third])?;
        let second_volumes = self.restart_without(second, missing)?;
        self.restart_on(&[first, second], &[first_volumes, second_volumes])?;
        self.recover_as(&voters)
    }

    fn restart_without(&mut self, at: usize, missing: &[&'static str]) -> Result<Volumes> {
        self.stop(&[at])?;
        let volumes = self.unmount(at, missing)?;
        self.start(&[at])?;
        self.observe(&[at])?;
        Ok(volumes)
    }

    pub fn stale_volume(&mut self) -> Result {
        let ([at, others @ ..], names) = (self.shuffled(), self.choose_mount_points());
        let mut stale = self.replace_disk(at)?;
        stale.0.retain(|(name, _)| names.contains(name));
        self.stop(&[at])?;
        let current = self.mount(at, &stale, "the replaced disk")?;
        self.start(&[at])?;
        self.observe(&[at])?;
        self.check_serving(&others)?;
        self.restart_on(&[at], &[current])?;
        self.recover().map(drop)
    }

    pub fn swapped_volumes(&mut self) -> Result {
        let ([pair @ .., _], names) = (self.shuffled(), self.choose_mount_points());
        let voters = self.voters(&self.all())?;
        self.stop(&pair)?;
        let first = Volumes::mounted(&self.hosts[pair[0]].root, names)?;
        let second = self.mount(pair[1], &first, "swapped")?;
        self.mount(pair[0], &second, "swapped")?;
        self.start(&pair)?;
        self.observe(&pair)?;
        self.restart_on(&pair, &[first, second])?;
        self.recover_as(&voters)
    }
}
