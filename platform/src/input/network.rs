//! A network, named by a CIDR or an interface, and this machine's address in it.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;

/// Longest interface name on Linux.
const NAME_BYTES_MAX: usize = 15;

/// `10.1.0.0/16`, `fd00::/64` or `eth1`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Network(Choice);

#[derive(Clone, PartialEq, Eq, Debug)]
enum Choice {
    Range(IpNet),
    Interface(String),
}

impl FromStr for Network {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_name = (1..=NAME_BYTES_MAX).contains(&text.len())
            && text.parse::<IpAddr>().is_err()
            && text.bytes().all(|b| b.is_ascii_graphic() && b != b'/');
        match text.parse() {
            Ok(range) => Ok(Self(Choice::Range(range))),
            Err(_) if is_name => Ok(Self(Choice::Interface(text.to_owned()))),
            Err(_) => Err("use a CIDR such as 10.1.0.0/16, or an interface such as eth1".into()),
        }
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Choice::Range(range) => range.fmt(f),
            Choice::Interface(name) => f.write_str(name),
        }
    }
}

impl Network {
    /// This machine's first address in the network, preferably of the same family as `like`.
    ///
    /// # Errors
    /// If it has none. The message lists the addresses that it has.
    pub fn own_address(&self, like: IpAddr) -> Result<IpAddr, String> {
        let all = if_addrs::get_if_addrs()
            .map_err(|error| format!("cannot list the network interfaces: {error}"))?;
        let usable = all.iter().filter(|interface| !interface.is_link_local());
        let usable: Vec<(&str, IpAddr)> = usable.map(|i| (i.name.as_str(), i.ip())).collect();
        self.choose(&usable, like)
    }

    fn choose(&self, addresses: &[(&str, IpAddr)], like: IpAddr) -> Result<IpAddr, String> {
        let inside = addresses.iter().filter(|(name, address)| match &self.0 {
            Choice::Range(range) => range.contains(address),
            Choice::Interface(wanted) => wanted == name,
        });
        let best = inside.min_by_key(|(_, address)| address.is_ipv4() != like.is_ipv4());
        best.map(|(_, address)| *address).ok_or_else(|| {
            let own = addresses.iter().map(|(name, ip)| format!("{ip} ({name})"));
            format!(
                "this machine has no address in the storage network {self}; it has {}",
                own.collect::<Vec<_>>().join(", ")
            )
        })
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_chosen_by_range_or_interface() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let own = [
            ("eth0", ip("10.0.0.5")),
            ("eth1", ip("fd00::5")),
            ("eth1", ip("10.1.0.5")),
        ];
        let choose = |text: &str, like| text.parse::<Network>().unwrap().choose(&own, ip(like));
        assert_eq!(choose("10.1.0.0/16", "::1"), Ok(own[2].1));
        assert_eq!(choose("eth1", "10.0.0.5"), Ok(own[2].1));
        assert_eq!(choose("eth1", "::1"), Ok(own[1].1));
        let error = choose("eth2", "::1").unwrap_err();
        assert!(error.contains("10.0.0.5 (eth0)"), "{error}");
        let loopback: Network = "127.0.0.0/8".parse().unwrap();
        assert_eq!(loopback.own_address(ip("::1")), Ok(ip("127.0.0.1")));
        for wrong in ["", "10.1.0.5", "10.1.0.0/33", "eth 1"] {
            assert!(wrong.parse::<Network>().is_err(), "{wrong}");
        }
    }
}
