//! Decides which due deliveries may start, so that slow endpoints delay only their own customer's
//! events.

use std::collections::{BTreeMap, BTreeSet};

use warren_core::id::CustomerId;
use warren_store::{Destination, DueDelivery, EventId};

/// Maximum number of concurrent requests to one webhook about one customer.
pub(crate) const MAX_PER_WEBHOOK_AND_CUSTOMER: u32 = 4;
/// Maximum number of concurrent requests to all webhooks of one customer.
const MAX_PER_CUSTOMER: usize = 8;
/// Maximum number of concurrent requests to one global webhook, and to one receiver. They do not
/// count toward [`MAX_REQUESTS`], so customers cannot delay them.
const MAX_PER_GLOBAL_WEBHOOK: usize = 32;
const MAX_PER_RECEIVER: usize = 4;
/// Maximum number of concurrent requests to the webhooks of all customers.
const MAX_REQUESTS: usize = 256;
/// Retries start only below this number, which leaves room for endpoints that work.
const MAX_REQUESTS_FOR_RETRY: usize = MAX_REQUESTS / 2;

/// The deliveries whose attempt has started, and whose result is not saved yet.
#[derive(Debug, Default)]
pub(crate) struct InFlight {
    deliveries: BTreeMap<(Destination, EventId), DueDelivery>,
    /// The number of the latest attempt about each customer that has had due deliveries ever since.
    last_served: BTreeMap<(Destination, Option<CustomerId>), u64>,
    attempts: u64,
}

impl InFlight {
    /// Puts first attempts before retries, and then the customers first whose turn was longest ago.
    /// By age alone, a new outage would wait for every other customer's backlog.
    pub(crate) fn sort_by_turn(&mut self, due: &mut [DueDelivery]) {
        let waiting: BTreeSet<_> = due.iter().map(lane).collect();
        self.last_served.retain(|lane, _| waiting.contains(lane));
        due.sort_by_cached_key(|due| (due.attempts > 0, self.last_served.get(&lane(due)).copied()));
    }

    /// Returns `false` if `due` is in flight already, or a limit is reached.
    pub(crate) fn may_start(&self, due: &DueDelivery) -> bool {
        if self
            .deliveries
            .contains_key(&(due.destination.clone(), due.event))
        {
            return false;
        }

        let same_lane = self.count_matching(|other| {
            other.destination == due.destination && other.customer == due.customer
        });
        if same_lane >= MAX_PER_WEBHOOK_AND_CUSTOMER as usize {
            return false;
        }

        if due.is_global {
            let limit = match due.destination {
                Destination::Webhook(_) => MAX_PER_GLOBAL_WEBHOOK,
                Destination::Receiver(_) => MAX_PER_RECEIVER,
            };
            return self.count_matching(|other| other.destination == due.destination) < limit;
        }

        let limit = if due.attempts == 0 {
            MAX_REQUESTS
        } else {
            MAX_REQUESTS_FOR_RETRY
        };
        self.count_matching(|other| !other.is_global && other.customer == due.customer)
            < MAX_PER_CUSTOMER
            && self.count_matching(|other| !other.is_global) < limit
    }

    fn count_matching(&self, matches: impl Fn(&DueDelivery) -> bool) -> usize {
        self.deliveries
            .values()
            .filter(|other| matches(other))
            .count()
    }

    pub(crate) fn start(&mut self, due: DueDelivery) {
        self.attempts += 1;
        self.last_served.insert(lane(&due), self.attempts);
        self.deliveries
            .insert((due.destination.clone(), due.event), due);
    }

    pub(crate) fn finish(&mut self, destination: Destination, event: EventId) {
        self.deliveries.remove(&(destination, event));
    }
}

fn lane(due: &DueDelivery) -> (Destination, Option<CustomerId>) {
    (due.destination.clone(), due.customer)
}

#[cfg(test)]
mod tests {
    use warren_core::id::{CustomerId, WebhookId};

    use super::*;

    fn due(webhook: u64, customer: u64, event: u64) -> DueDelivery {
        DueDelivery {
            destination: Destination::Webhook(WebhookId::from_random(webhook)),
            event: EventId::first_at(event),
            customer: Some(CustomerId::from_random(customer)),
            is_global: false,
            attempts: 0,
        }
    }

    fn try_start(in_flight: &mut InFlight, due: DueDelivery) -> bool {
        in_flight
            .may_start(&due)
            .then(|| in_flight.start(due))
            .is_some()
    }

    fn start_all(in_flight: &mut InFlight, all: impl Iterator<Item = DueDelivery>) -> usize {
        all.filter(|due| try_start(in_flight, due.clone())).count()
    }

    #[test]
    fn new_outage_goes_before_the_older_backlogs_of_other_customers() {
        let mut in_flight = InFlight::default();
        let backlogs =
            |round: u64| (1..=10).map(move |customer| due(1, customer, round * 10 + customer));
        for served in backlogs(0) {
            in_flight.start(served);
        }

        let quiet = due(1, 99, 1_000);
        let mut all = Vec::from_iter(backlogs(1).rev().chain([quiet]));
        in_flight.sort_by_turn(&mut all);
        let events: Vec<_> = all[..2].iter().map(|due| due.event).collect();
        assert_eq!(events, [1_000, 11].map(EventId::first_at));
    }

    #[test]
    fn one_customer_cannot_take_the_capacity_of_others() {
        let mut in_flight = InFlight::default();
        assert_eq!(
            start_all(&mut in_flight, (0..100).map(|event| due(1, 1, event))),
            4
        );
        assert_eq!(
            start_all(&mut in_flight, (2..100).map(|webhook| due(webhook, 1, 0))),
            4
        );
        assert!(try_start(&mut in_flight, due(200, 2, 0)));
        assert!(
            !try_start(&mut in_flight, due(200, 2, 0)),
            "it is in flight already"
        );
        in_flight.finish(due(1, 1, 0).destination, EventId::first_at(0));
        assert!(try_start(&mut in_flight, due(1, 1, 50)));
    }

    #[test]
    fn many_dead_endpoints_leave_room_for_first_attempts_and_global_webhooks() {
        let mut in_flight = InFlight::default();
        let retries = (1..1_000).map(|number| DueDelivery {
            attempts: 3,
            ..due(number, number, 0)
        });
        assert_eq!(start_all(&mut in_flight, retries), 128);
        assert_eq!(
            start_all(
                &mut in_flight,
                (1_000..2_000).map(|number| due(number, number, 0))
            ),
            128
        );
        let global = |customer, event| DueDelivery {
            is_global: true,
            ..due(5_000, customer, event)
        };
        assert_eq!(
            start_all(&mut in_flight, (0..100).map(|event| global(1, event))),
            4
        );
        assert_eq!(
            start_all(
                &mut in_flight,
                (100..200).map(|number| global(number, number))
            ),
            28
        );
    }
}
