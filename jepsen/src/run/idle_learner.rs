//! A learner that never starts. It makes member changes part of the state that the `api` workload's
//! scripted restarts must preserve.

use std::io;
use std::net::Ipv4Addr;

use tokio::net::TcpSocket;

use crate::client::{Client, Error, MemberInfo};

/// An ID that no member has.
const UNKNOWN_ID: u64 = 54_321;

/// The learner's addresses. Its methods can be repeated after an error.
pub struct IdleLearner {
    /// The peer URL before and after the update.
    urls: [String; 2],
    /// Keep other programs off those ports.
    _sockets: [TcpSocket; 2],
}

impl IdleLearner {
    /// Reserves two loopback ports.
    pub fn new(scheme: &str) -> io::Result<Self> {
        let reserve = || {
            let socket = TcpSocket::new_v4()?;
            socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
            io::Result::Ok((format!("{scheme}://{}", socket.local_addr()?), socket))
        };
        let (first, second) = (reserve()?, reserve()?);
        Ok(Self { urls: [first.0, second.0], _sockets: [first.1, second.1] })
    }

    /// Adds the learner and returns its URL.
    pub async fn add(&self, client: &Client) -> Result<String, Error> {
        if self.find(&client.members().await?).is_none() {
            client.add_member(&self.urls[0], true).await?;
        }
        Ok(self.urls[0].clone())
    }

    /// Updates the learner's URL, and tries changes that must fail. Returns the new URL.
    ///
    /// # Errors
    /// [`Error::Contract`] if the learner is missing or an invalid change succeeds.
    pub async fn update(&self, client: &Client) -> Result<String, Error> {
        let [first, second] = &self.urls;
        let members = client.members().await?;
        let id = self.find(&members).ok_or_else(|| Error::Contract("the learner is not listed".into()))?;
        client.update_member(id, second).await?;
        let taken = members.iter().filter(|member| member.id != id).find_map(|member| member.peer_urls.first());
        let taken = taken.ok_or_else(|| Error::Contract("no member has a peer URL".into()))?;
        let invalid = [
            ("promoted a learner that never started", client.promote_member(id).await),
            ("gave two members one URL", client.update_member(id, taken).await),
            ("updated an unknown member", client.update_member(UNKNOWN_ID, first).await),
            ("removed an unknown member", client.remove_member(UNKNOWN_ID).await),
        ];
        match invalid.into_iter().find(|(_, result)| result.is_ok()) {
            Some((change, _)) => Err(Error::Contract(format!("the cluster {change}"))),
            None => Ok(second.clone()),
        }
    }

    /// Removes the learner, if it is a member.
    pub async fn remove(&self, client: &Client) -> Result<(), Error> {
        match self.find(&client.members().await?) {
            Some(id) => client.remove_member(id).await,
            None => Ok(()),
        }
    }

    fn find(&self, members: &[MemberInfo]) -> Option<u64> {
        members.iter().find(|member| member.peer_urls.iter().any(|url| self.urls.contains(url))).map(|member| member.id)
    }
}
