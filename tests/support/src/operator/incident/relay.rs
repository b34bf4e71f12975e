//! Loopback relays in front of the peer ports. Like a firewall, they can drop the connections that
//! one member opens to another, and pass those in the other direction.
//!
//! All members call from 127.0.0.1, so a relay looks up the owner of the calling socket in `/proc`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Weak};
use std::thread::{self, JoinHandle};

use parking_lot::Mutex;

use crate::operator::instance::Port;

/// The positions of a calling and a called member.
pub type Link = (usize, usize);

#[derive(Default)]
struct Table {
    blocked: Vec<Link>,
    /// The pid of each member's latest process.
    processes: BTreeMap<usize, u32>,
    /// The accepted connections, each with the called member.
    connections: Vec<(usize, Weak<TcpStream>)>,
    is_closed: bool,
}

impl Table {
    /// Ends the connections to the chosen members.
    fn disconnect(&self, is_chosen: impl Fn(usize) -> bool) {
        let chosen = self.connections.iter().filter(|(to, _)| is_chosen(*to));
        chosen.filter_map(|(_, stream)| stream.upgrade()).for_each(|stream| close(&stream));
    }
}

/// The relays of one deployment. Dropping them ends their threads.
#[derive(Default)]
pub struct Relays {
    table: Arc<Mutex<Table>>,
    listeners: Vec<(u16, JoinHandle<()>)>,
}

impl Relays {
    /// Listens at the advertised port of member `to`. Returns the port for the member itself.
    pub fn listen(&mut self, to: usize, advertised: &Port) -> io::Result<Port> {
        let (listener, target) = (TcpListener::bind((Ipv4Addr::LOCALHOST, advertised.number))?, Port::reserve()?);
        let (table, port) = (self.table.clone(), target.number);
        self.listeners.push((advertised.number, thread::spawn(move || accept(&listener, &table, to, port))));
        Ok(target)
    }

    pub fn set_process(&self, at: usize, pid: u32) {
        self.table.lock().processes.insert(at, pid);
    }

    /// Blocks `links`, and opens all others. All callers of an affected member must connect again.
    pub fn block(&self, links: &[Link]) {
        let mut table = self.table.lock();
        let former = std::mem::replace(&mut table.blocked, links.to_vec());
        table.disconnect(|at| former.iter().chain(links).any(|(_, to)| *to == at));
    }
}

impl Drop for Relays {
    fn drop(&mut self) {
        self.table.lock().is_closed = true;
        self.table.lock().disconnect(|_| true);
        for (port, thread) in self.listeners.drain(..) {
            // The connection wakes the listener.
            if TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_ok() {
                thread.join().ok();
            }
        }
    }
}

fn accept(listener: &TcpListener, table: &Mutex<Table>, to: usize, port: u16) {
    thread::scope(|scope| {
        for caller in listener.incoming() {
            let mut table = table.lock();
            if table.is_closed {
                return;
            }
            let Ok(caller) = caller.map(Arc::new) else { continue };
            table.connections.retain(|(_, stream)| stream.strong_count() > 0);
            table.connections.push((to, Arc::downgrade(&caller)));
            let allowed = table.processes.iter().filter(|(from, _)| !table.blocked.contains(&(**from, to)));
            let allowed: Vec<u32> = allowed.map(|(_, pid)| *pid).collect();
            let is_filtered = allowed.len() < table.processes.len();
            // An error closes the connection, which is how the caller learns of it.
            scope.spawn(move || {
                if is_filtered && !is_opened_by(&caller, &allowed)? {
                    return io::copy(&mut &*caller, &mut io::sink()).map(drop);
                }
                forward(&caller, &TcpStream::connect((Ipv4Addr::LOCALHOST, port))?)
            });
        }
    });
}

/// Copies in both directions until either side closes.
fn forward(caller: &TcpStream, member: &TcpStream) -> io::Result<()> {
    caller.set_nodelay(true)?;
    member.set_nodelay(true)?;
    let copy = |mut from: &TcpStream, mut to: &TcpStream| {
        let mut buffer = [0; 16 << 10];
        while let Ok(count @ 1..) = from.read(&mut buffer) {
            if to.write_all(&buffer[..count]).is_err() {
                break;
            }
        }
        close(to);
    };
    thread::scope(|scope| {
        scope.spawn(|| copy(member, caller));
        copy(caller, member);
    });
    Ok(())
}

fn close(stream: &TcpStream) {
    // This fails only if the connection has already ended.
    stream.shutdown(Shutdown::Both).ok();
}

/// Returns true if one of the processes holds the other end of an accepted connection.
fn is_opened_by(accepted: &TcpStream, pids: &[u32]) -> io::Result<bool> {
    const INODE_COLUMN: usize = 9;
    let host = u32::from_ne_bytes(Ipv4Addr::LOCALHOST.octets());
    let ends =
        format!("{host:08X}:{:04X} {host:08X}:{:04X}", accepted.peer_addr()?.port(), accepted.local_addr()?.port());
    let mut lines = BufReader::new(File::open("/proc/net/tcp")?).lines().map_while(Result::ok);
    let line = lines.find(|line| line.contains(&ends)).ok_or(io::ErrorKind::NotFound)?;
    let socket = format!("socket:[{}]", line.split_whitespace().nth(INODE_COLUMN).ok_or(io::ErrorKind::InvalidData)?);
    let mut descriptors = pids.iter().flat_map(|pid| fs::read_dir(format!("/proc/{pid}/fd"))).flatten().flatten();
    Ok(descriptors.any(|entry| entry.path().read_link().is_ok_and(|target| target.as_os_str() == socket.as_str())))
}
