//! What is left of reads that were given up. Nothing outside shows it but the memory that a replica takes.

use super::*;

const GAVE_UP: Token = Token(1);
const WAITS: Token = Token(2);

/// Two reads that `place` puts somewhere, after the deadline of one of them.
fn after_a_deadline(place: impl FnOnce(&mut Requests)) -> Requests {
    let mut requests = Requests::default();
    for token in [GAVE_UP, WAITS] {
        let (operation, now) = (Operation::Read(Bytes::new()), Moment::default());
        requests.open.insert(token, Open { operation, deadline: now, arrived: now, attempts: 0, held: Held::Here });
    }
    place(&mut requests);
    requests.close(GAVE_UP);
    requests.forget_closed();
    requests
}

#[test]
fn read_that_times_out_waiting_for_its_height_leaves_nothing_behind() {
    // A state in doubt answers at no height, so nothing else would take it from there.
    let (alone, other) = ((Height::new(1), vec![GAVE_UP]), (Height::new(2), vec![WAITS]));
    let requests = after_a_deadline(|requests| requests.reads_at.extend([alone, other.clone()]));
    assert_eq!(requests.reads_at, BTreeMap::from([other]));
}

#[test]
fn read_that_times_out_waiting_for_the_next_question_leaves_nothing_behind() {
    let requests = after_a_deadline(|requests| requests.reads_next = vec![GAVE_UP, WAITS]);
    assert_eq!(requests.reads_next, [WAITS]);
}

#[test]
fn read_that_times_out_waiting_for_the_rules_is_taken_from_its_question() {
    let question = (ReadId(1), ReadOrigin::Clients(vec![GAVE_UP, WAITS]));
    let requests = after_a_deadline(|requests| requests.reads.extend([question]));
    let left = &requests.reads[&ReadId(1)];
    assert!(matches!(left, ReadOrigin::Clients(tokens) if *tokens == [WAITS]), "{left:?}");
}
