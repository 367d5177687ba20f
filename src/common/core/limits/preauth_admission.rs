//! Admission control for clients that have not authenticated yet.
//!
//! A full pool never refuses a newcomer, because it cannot tell an attacker from a valid client. It
//! evicts the oldest entry of the heaviest source instead. An attacker therefore displaces its own
//! entries first, and a client that shares the attacker's address keeps its entry until all older
//! entries of that address are gone.
//!
//! Sources are compared from the widest network to the narrowest: /16, /24 and /32 for IPv4, and
//! /32, /48 and /64 for IPv6. An attacker that spreads over the 65,536 /64s of one /48 still counts
//! as one heavy source.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnet::IpNet;

const LEVELS: usize = 3;
const IPV4_PREFIXES: [u8; LEVELS] = [16, 24, 32];
const IPV6_PREFIXES: [u8; LEVELS] = [32, 48, 64];

/// Normalizes an address to identify one client: IPv4 (also when IPv4-mapped) as is, and IPv6 as
/// its /64.
pub fn client_source_address(address: IpAddr) -> IpAddr {
    enclosing_networks(address)[LEVELS - 1].network()
}

/// Identifies an entry of an [`Admission`]. Older entries have lower IDs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct EntryId(u64);

/// A bounded set of entries, each with a source address and a value. Every operation takes
/// logarithmic time.
#[derive(Debug)]
pub struct Admission<T> {
    capacity: usize,
    next_id: u64,
    entries: BTreeMap<EntryId, Entry<T>>,
    by_network: BTreeMap<IpNet, BTreeSet<EntryId>>,
    /// The eviction order of the networks that have entries.
    ranking: BTreeSet<Rank>,
}

#[derive(Debug)]
struct Entry<T> {
    /// The networks that contain the source, widest first.
    networks: [IpNet; LEVELS],
    value: T,
}

/// A network's place in the eviction order. Within a parent, the network with the most entries
/// sorts first, and the oldest entry breaks ties.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    parent: Option<IpNet>,
    count: Reverse<usize>,
    oldest: EntryId,
}

impl Rank {
    /// Returns the rank of the network with the entries `ids`, or `None` if it has none.
    fn of(parent: Option<IpNet>, ids: &BTreeSet<EntryId>) -> Option<Self> {
        Some(Self {
            parent,
            count: Reverse(ids.len()),
            oldest: *ids.first()?,
        })
    }

    /// Returns a lower bound for the ranks of all networks under `parent`.
    const fn first_under(parent: Option<IpNet>) -> Self {
        Self {
            parent,
            count: Reverse(usize::MAX),
            oldest: EntryId(0),
        }
    }
}

impl<T> Admission<T> {
    /// Creates an empty set for `capacity` entries, and at least one.
    pub fn new(capacity: usize) -> Self {
        Self {
            capacity: capacity.max(1),
            next_id: 0,
            entries: BTreeMap::new(),
            by_network: BTreeMap::new(),
            ranking: BTreeSet::new(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The maximum number of entries.
    pub fn capacity(&self) -> usize {
        self.capacity
    }

    /// Adds an entry. Returns its ID and, if the set was full, the value of the entry that was
    /// evicted for it.
    pub fn admit(&mut self, source: IpAddr, value: T) -> (EntryId, Option<T>) {
        let victim = if self.entries.len() >= self.capacity {
            self.choose_victim()
        } else {
            None
        };
        let evicted = victim.and_then(|victim| self.remove(victim));

        let id = EntryId(self.next_id);
        let networks = enclosing_networks(source);
        self.next_id += 1;
        self.entries.insert(id, Entry { networks, value });
        self.update_ranking(networks, |ids| ids.insert(id));
        (id, evicted)
    }

    /// Removes an entry. Returns `None` if it was already removed or evicted.
    pub fn remove(&mut self, id: EntryId) -> Option<T> {
        let Entry { networks, value } = self.entries.remove(&id)?;
        self.update_ranking(networks, |ids| ids.remove(&id));
        Some(value)
    }

    fn choose_victim(&self) -> Option<EntryId> {
        let mut parent = None;
        let mut victim = None;
        for level in 0..LEVELS {
            let oldest = self
                .ranking
                .range(Rank::first_under(parent)..)
                .next()?
                .oldest;
            parent = Some(self.entries.get(&oldest)?.networks[level]);
            victim = Some(oldest);
        }
        victim
    }

    fn update_ranking(
        &mut self,
        networks: [IpNet; LEVELS],
        change: impl Fn(&mut BTreeSet<EntryId>) -> bool,
    ) {
        let mut parent = None;
        for network in networks {
            let ids = self.by_network.entry(network).or_default();
            if let Some(rank) = Rank::of(parent, ids) {
                self.ranking.remove(&rank);
            }

            change(ids);
            if let Some(rank) = Rank::of(parent, ids) {
                self.ranking.insert(rank);
            } else {
                self.by_network.remove(&network);
            }
            parent = Some(network);
        }
    }
}

fn enclosing_networks(address: IpAddr) -> [IpNet; LEVELS] {
    let address = address.to_canonical();
    let prefixes = if address.is_ipv4() {
        IPV4_PREFIXES
    } else {
        IPV6_PREFIXES
    };
    prefixes.map(|length| IpNet::new_assert(address, length).trunc())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    /// Whether two entries of `caller` survive 1,000 admissions from `attacker` into a set of 100.
    fn caller_survives_flood(caller: &str, attacker: impl Fn(u16) -> String) -> bool {
        let mut admission = Admission::new(100);
        admission.admit(ip(caller), true);
        admission.admit(ip(caller), true);
        (0..1_000).all(|number| admission.admit(ip(&attacker(number)), false).1 != Some(true))
    }

    #[test]
    fn heavy_sources_evict_only_their_own_entries() {
        assert!(caller_survives_flood("192.0.2.200", |_| "192.0.2.1".into()));
        assert!(caller_survives_flood("192.0.2.200", |n| format!(
            "192.0.2.{}",
            n % 20
        )));
        assert!(caller_survives_flood("192.0.2.200", |n| format!(
            "10.0.{}.{}",
            n % 250,
            n / 250
        )));
    }

    #[test]
    fn spreading_over_ipv6_networks_does_not_help() {
        assert!(caller_survives_flood("2001:db8:0:1::1", |n| format!(
            "2001:db8::{n:x}"
        )));
        assert!(caller_survives_flood("2001:db8:1::1", |n| format!(
            "2001:db8:0:{n:x}::1"
        )));
        assert!(caller_survives_flood("192.0.2.1", |n| format!(
            "2001:db8:{n:x}::1"
        )));
    }

    #[test]
    fn ipv4_mapped_addresses_count_as_ipv4() {
        assert_eq!(
            client_source_address(ip("::ffff:192.0.2.1")),
            ip("192.0.2.1")
        );
        assert_eq!(client_source_address(ip("2001:db8::1:2")), ip("2001:db8::"));
        assert!(caller_survives_flood("::ffff:192.0.2.200", |_| {
            "::ffff:192.0.2.1".into()
        }));
    }

    #[test]
    fn equal_sources_are_evicted_in_arrival_order() {
        for step in [0, 1] {
            let mut admission = Admission::new(10);
            for number in 0..100_u8 {
                let (_, evicted) = admission.admit([200 - number * step, 0, 0, 1].into(), number);
                assert_eq!(evicted, number.checked_sub(10));
            }
        }
    }

    proptest! {
        #[test]
        fn evicts_exactly_when_full_and_leaks_nothing(steps in prop::collection::vec(any::<(bool, u8)>(), 0..200)) {
            let mut admission = Admission::new(8);
            let mut ids = Vec::new();
            for (is_removal, number) in steps {
                if is_removal && let Some(id) = ids.get(usize::from(number % 32)) {
                    admission.remove(*id);
                    continue;
                }
                let was_full = admission.entries.len() == 8;
                let (id, evicted) = admission.admit([10, number % 2, number % 3, number % 5].into(), ());
                prop_assert_eq!(evicted.is_some(), was_full);
                prop_assert!(admission.entries.contains_key(&id));
                ids.push(id);
            }
            for id in ids {
                admission.remove(id);
            }
            prop_assert!(admission.by_network.is_empty() && admission.ranking.is_empty());
        }
    }
}
