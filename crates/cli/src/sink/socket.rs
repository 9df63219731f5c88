//! Asks Linux how many bytes the reader of a socket has still to read, by `sock_diag(7)`.
//!
//! `SIOCOUTQ` has no safe wrapper, and for TCP it leaves out the bytes in the reader's receive buffer.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt as _;

use rustix::net::{AddressFamily, SocketFlags, SocketType, netlink, socket_with, sockopt};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const UDIAG_SHOW_RQLEN: u32 = 0x10;
const IPPROTO_TCP: u8 = 6;
const TCP_LISTEN: u8 = 10;
const ALL_STATES: [u8; 4] = [0xff; 4];
const NO_COOKIE: [u8; 8] = [0xff; 8];

/// The size of `nlmsghdr`. The offsets below count from the start of a response.
const HEADER_BYTES: usize = 16;
/// `udiag_wqueue`, in the only attribute that is asked for.
const UNIX_SEND_QUEUE_AT: usize = HEADER_BYTES + 24;
/// `idiag_state`, `idiag_rqueue` and `idiag_wqueue`.
const TCP_STATE_AT: usize = HEADER_BYTES + 1;
const TCP_RECEIVE_QUEUE_AT: usize = HEADER_BYTES + 56;
const TCP_SEND_QUEUE_AT: usize = HEADER_BYTES + 60;

/// The start of a response. The kernel discards the rest.
type Response = [u8; 128];

/// A stream socket whose reader is on this machine.
pub(super) struct Socket {
    netlink: File,
    address: Address,
}

enum Address {
    Unix { inode: u32 },
    Tcp { own: SocketAddr, peer: SocketAddr },
}

impl Socket {
    /// The error says why the unread bytes of this socket are unknown.
    pub(super) fn of(file: &File) -> io::Result<Self> {
        if sockopt::socket_type(file)? != SocketType::STREAM {
            return Err(io::Error::other("it is no stream socket"));
        }
        let address = if sockopt::socket_domain(file)? == AddressFamily::UNIX {
            let inode = file.metadata()?.ino().try_into().map_err(io::Error::other)?;
            Address::Unix { inode }
        } else {
            let stream = TcpStream::from(OwnedFd::from(file.try_clone()?));
            Address::Tcp {
                own: stream.local_addr()?,
                peer: stream.peer_addr()?,
            }
        };
        let netlink = socket_with(
            AddressFamily::NETLINK,
            SocketType::DGRAM,
            SocketFlags::CLOEXEC,
            Some(netlink::SOCK_DIAG),
        )?;
        let socket = Self {
            netlink: netlink.into(),
            address,
        };
        match socket.unread_bytes() {
            Err(error) if error.kind() == ErrorKind::ConnectionReset => Err(io::Error::other(
                "its reader is on another machine, or in another network namespace",
            )),
            probed => probed.map(|_| socket),
        }
    }

    /// A Unix socket counts the memory of its unread bytes, which is more.
    pub(super) fn unread_bytes(&self) -> io::Result<u64> {
        match self.address {
            Address::Unix { inode } => {
                let request = [
                    &[AddressFamily::UNIX.as_raw() as u8, 0, 0, 0][..],
                    &ALL_STATES,
                    &inode.to_ne_bytes(),
                    &UDIAG_SHOW_RQLEN.to_ne_bytes(),
                    &NO_COOKIE,
                ];
                Ok(number_at(&self.ask(&request.concat())?, UNIX_SEND_QUEUE_AT).into())
            }
            Address::Tcp { own, peer } => {
                // In the order in which bytes pass the two queues.
                let sent = number_at(&self.ask_tcp(own, peer)?, TCP_SEND_QUEUE_AT);
                let received = number_at(&self.ask_tcp(peer, own)?, TCP_RECEIVE_QUEUE_AT);
                Ok(u64::from(sent) + u64::from(received))
            }
        }
    }

    fn ask_tcp(&self, local: SocketAddr, remote: SocketAddr) -> io::Result<Response> {
        let family = match local.ip().to_canonical() {
            IpAddr::V4(_) => AddressFamily::INET,
            IpAddr::V6(_) => AddressFamily::INET6,
        };
        let octets = |address: SocketAddr| match address.ip().to_canonical() {
            IpAddr::V4(ip) => [&ip.octets()[..], &[0; 12]].concat(),
            IpAddr::V6(ip) => ip.octets().to_vec(),
        };
        let any_interface = [0; 4];
        let request = [
            &[family.as_raw() as u8, IPPROTO_TCP, 0, 0][..],
            &ALL_STATES,
            &local.port().to_be_bytes(),
            &remote.port().to_be_bytes(),
            &octets(local),
            &octets(remote),
            &any_interface,
            &NO_COOKIE,
        ];
        let response = self.ask(&request.concat())?;
        // Without such a connection, the kernel answers for the listener of the port.
        match response[TCP_STATE_AT] {
            TCP_LISTEN => Err(ErrorKind::ConnectionReset.into()),
            _ => Ok(response),
        }
    }

    /// A socket that is not found counts as reset.
    fn ask(&self, request: &[u8]) -> io::Result<Response> {
        let sequence_and_port = [0; 8];
        let message = [
            &((HEADER_BYTES + request.len()) as u32).to_ne_bytes()[..],
            &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
            &NLM_F_REQUEST.to_ne_bytes(),
            &sequence_and_port,
            request,
        ];
        (&self.netlink).write_all(&message.concat())?;
        let mut response: Response = [0; _];
        let count = (&self.netlink).read(&mut response)?;
        if response[4..6] == SOCK_DIAG_BY_FAMILY.to_ne_bytes() && count > UNIX_SEND_QUEUE_AT {
            return Ok(response);
        }
        let code = number_at(&response, HEADER_BYTES).cast_signed().wrapping_neg();
        Err(match io::Error::from_raw_os_error(code) {
            error if error.kind() == ErrorKind::NotFound => ErrorKind::ConnectionReset.into(),
            error => error,
        })
    }
}

fn number_at(response: &Response, at: usize) -> u32 {
    u32::from_ne_bytes(std::array::from_fn(|index| response[at + index]))
}
