//! The limits and delays of one destination.

use std::time::Duration;

use lockstep_types::outbox::Message;

/// The longest `Retry-After` that is obeyed.
pub(crate) const RETRY_AFTER_MAX: Duration = Duration::from_secs(3600);
/// The longest time between two attempts at a failing destination that has messages due.
const SPACING_MAX: Duration = Duration::from_secs(1);
/// The lifetime of a key unless the destination names one.
const KEY_LIFETIME: Duration = Duration::from_secs(6 * 3600);

/// The settings of a destination. The default is that of the resource.
#[derive(Clone, Debug)]
pub struct Policy {
    /// The number of attempts that may be running. It is at least 1.
    pub concurrency: usize,
    /// The time that one attempt may take.
    pub timeout: Duration,
    /// The delay after the first attempt.
    pub initial_delay: Duration,
    /// The longest delay.
    pub max_delay: Duration,
    /// The number of attempts after which a delivery fails.
    pub max_attempts: Option<u32>,
    /// The time for which the destination remembers a key, or `None` for ever.
    pub key_lifetime: Option<Duration>,
    /// A digest of where a request has its key, and in which format. It leaves out the URL: the revert of a wrong one
    /// would otherwise fail every message that had got a proxy's 502 there.
    pub key_form: u32,
    /// The statuses to retry in place of the usual ones.
    pub statuses: Option<Vec<u16>>,
    /// Whether the destination is a Lockstep service.
    pub is_lockstep: bool,
    /// Whether the worker adds credentials, which all messages then share.
    pub has_credentials: bool,
}

impl Default for Policy {
    fn default() -> Self {
        Policy {
            concurrency: 64,
            timeout: Duration::from_secs(30),
            initial_delay: Duration::from_secs(1),
            max_delay: Duration::from_secs(300),
            max_attempts: None,
            key_lifetime: Some(KEY_LIFETIME),
            key_form: 0,
            statuses: None,
            is_lockstep: false,
            has_credentials: false,
        }
    }
}

impl Policy {
    /// Returns the wait after this many attempts. `jitter` is from 0 to 1, and takes off up to a quarter.
    pub(crate) fn delay(&self, attempts: u32, retry_after: Option<Duration>, jitter: f64) -> Duration {
        let doublings = attempts.saturating_sub(1);
        let backoff = self.initial_delay.saturating_mul(2_u32.saturating_pow(doublings));
        let jittered = backoff.min(self.max_delay).mul_f64(1.0 - jitter / 4.0);
        let requested = retry_after.unwrap_or_default().min(RETRY_AFTER_MAX);
        jittered.max(requested)
    }

    /// Returns the time between attempts while all of them fail. It stays short, because the fault may lie with the
    /// messages so far, and the next one may succeed.
    pub(crate) fn spacing(&self, retry_after: Option<Duration>) -> Duration {
        let even_spacing = self.initial_delay / self.concurrency as u32;
        let requested = retry_after.unwrap_or_default();
        even_spacing.max(requested).min(SPACING_MAX)
    }

    /// Returns the longest time that an attempt may take.
    pub fn timeout_max(&self) -> Duration {
        match self.key_lifetime {
            Some(lifetime) if !lifetime.is_zero() => lifetime.min(self.timeout),
            Some(_) | None => self.timeout,
        }
    }

    /// Returns the time for which the destination remembers the key of a message, or `None` if that does not matter. A
    /// Lockstep service keeps only the keys of lanes for ever, and a message from before a change of type has no lane.
    fn lifetime_of(&self, message: &Message) -> Option<Duration> {
        if message.request.is_safe() {
            return None;
        }
        match self.key_lifetime {
            None if self.is_lockstep && message.key.lane.is_none() => Some(KEY_LIFETIME),
            configured => configured,
        }
    }

    /// Returns the time that an attempt may take if the queue asked for it this long ago and no earlier one has acted, or
    /// `None` if it is too late. Another worker may have begun the next attempt since, so this one must arrive before
    /// that key expires. With a lifetime of zero, no attempt follows one that is running.
    pub(crate) fn first_timeout(&self, message: &Message, waited: Duration) -> Option<Duration> {
        if self.key_lifetime == Some(Duration::ZERO) {
            return Some(self.timeout);
        }
        self.timeout_at(message, Some(waited))
    }

    /// Returns the time that an attempt may take if the first one that may have acted is this old, or `None` if none may
    /// start. The last tenth of a key's lifetime is a margin for a request that is slow to arrive.
    pub(crate) fn timeout_at(&self, message: &Message, uncertain_for: Option<Duration>) -> Option<Duration> {
        let (Some(lifetime), Some(age)) = (self.lifetime_of(message), uncertain_for) else { return Some(self.timeout) };
        let margin = lifetime / 10;
        if age >= lifetime - margin {
            return None;
        }
        Some(self.timeout.min(lifetime - age))
    }
}

#[cfg(test)]
mod tests {
    use lockstep_types::LogTime;
    use lockstep_types::outbox::{DeliveryKey, HttpRequest, Stream};

    use super::*;

    fn message(lane: Option<u8>) -> Message {
        let (key, request) = (DeliveryKey::new(Stream::default(), 1, lane), HttpRequest::new("POST", "", vec![], ""));
        Message::new("a".to_owned(), key, LogTime::default(), request)
    }

    #[test]
    fn only_a_message_in_a_lane_is_repeated_for_ever() {
        let policy = Policy { key_lifetime: None, is_lockstep: true, ..Policy::default() };
        let timeouts = [Some(1), None].map(|lane| policy.timeout_at(&message(lane), Some(KEY_LIFETIME)));
        assert_eq!(timeouts, [Some(policy.timeout), None]);
    }

    #[test]
    fn delay_doubles_up_to_its_limit_unless_the_destination_asks_for_more() {
        let policy = Policy::default();
        assert_eq!([1, 2, 9, 10, u32::MAX].map(|it| policy.delay(it, None, 0.0).as_secs()), [1, 2, 256, 300, 300]);
        assert_eq!(policy.delay(3, None, 1.0).as_secs(), 3);
        let asked = |seconds| policy.delay(3, Some(Duration::from_secs(seconds)), 1.0).as_secs();
        assert_eq!([0, 400, u64::MAX].map(asked), [3, 400, 3600]);
    }

    #[test]
    fn repeat_ends_within_the_lifetime_of_its_key() {
        let policy = Policy { key_lifetime: Some(Duration::from_secs(100)), ..Policy::default() };
        let timeout =
            |age: Option<u64>| policy.timeout_at(&message(None), age.map(Duration::from_secs)).map(|it| it.as_secs());
        assert_eq!([None, Some(0), Some(89), Some(90)].map(timeout), [Some(30), Some(30), Some(11), None]);
    }
}
