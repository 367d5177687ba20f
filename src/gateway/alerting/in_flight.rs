//! Decides which due deliveries may start, so that slow endpoints delay only their own customer's
//! events.

use std::collections::BTreeMap;

use warren_store::{Destination, DueDelivery, EventId};

/// Maximum number of concurrent requests to one webhook about one customer.
pub(crate) const MAX_PER_WEBHOOK_AND_CUSTOMER: u32 = 4;
/// Maximum number of concurrent requests to all webhooks of one customer.
const MAX_PER_CUSTOMER: usize = 8;
/// Maximum number of concurrent requests to one global webhook or receiver. They do not count
/// toward [`MAX_REQUESTS`], so customers cannot delay them.
const MAX_PER_GLOBAL_WEBHOOK: usize = 32;
/// Maximum number of concurrent requests to the webhooks of all customers.
const MAX_REQUESTS: usize = 256;
/// Retries start only below this number, which leaves room for endpoints that work.
const MAX_REQUESTS_FOR_RETRY: usize = MAX_REQUESTS / 2;

/// The deliveries whose attempt has started, and whose result is not saved yet.
#[derive(Debug, Default)]
pub(crate) struct InFlight(BTreeMap<(Destination, EventId), DueDelivery>);

impl InFlight {
    /// Returns `false` if `due` is in flight already, or a limit is reached.
    pub(crate) fn may_start(&self, due: &DueDelivery) -> bool {
        if self.0.contains_key(&(due.destination.clone(), due.event)) {
            return false;
        }
        let count = |matches: &dyn Fn(&DueDelivery) -> bool| {
            self.0.values().filter(|other| matches(other)).count()
        };
        let same_lane =
            count(&|other| other.destination == due.destination && other.customer == due.customer);
        let has_room = if due.is_global {
            count(&|other| other.destination == due.destination) < MAX_PER_GLOBAL_WEBHOOK
        } else {
            count(&|other| !other.is_global && other.customer == due.customer) < MAX_PER_CUSTOMER
                && count(&|other| !other.is_global)
                    < if due.attempts == 0 {
                        MAX_REQUESTS
                    } else {
                        MAX_REQUESTS_FOR_RETRY
                    }
        };
        has_room && same_lane < MAX_PER_WEBHOOK_AND_CUSTOMER as usize
    }

    pub(crate) fn start(&mut self, due: DueDelivery) {
        self.0.insert((due.destination.clone(), due.event), due);
    }

    pub(crate) fn finish(&mut self, destination: Destination, event: EventId) {
        self.0.remove(&(destination, event));
    }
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
