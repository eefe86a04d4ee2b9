//! Finds the clients whose sessions a full table evicts first (`docs/internals/protocol.md#shares`).
//!
//! A client can keep the table over its limit in every block, so this costs only one sort of small values.

use lockstep_types::source::Source;

/// The clients that hold more than half of a limit. A lower threshold would evict the active sessions of a large client
/// before the abandoned ones of small clients.
pub(super) struct Greedy(Vec<Client>);

struct Client {
    number: u32,
    /// The connection that holds more than half of what the client holds.
    main_connection: Option<u32>,
}

impl Greedy {
    /// `holdings` has the source of each session, and the part of `limit` that the session takes.
    pub fn among(mut holdings: Vec<(Source, u64)>, limit: u64) -> Self {
        holdings.sort_unstable_by_key(|(source, _)| *source);
        let sum = |holdings: &[(Source, u64)]| holdings.iter().map(|(_, amount)| amount).sum::<u64>();
        let greedy = holdings.chunk_by(|(one, _), (other, _)| one.client == other.client).filter_map(|of_client| {
            let held = Some(sum(of_client)).filter(|held| *held > limit / 2)?;
            let main = of_client.chunk_by(|(one, _), (other, _)| one == other).find(|it| sum(it) > held / 2);
            Some(Client { number: of_client[0].0.client, main_connection: main.map(|it| it[0].0.connection) })
        });
        Greedy(greedy.collect())
    }

    /// Ranks a source: 0 for the main connection of a greedy client, 1 for its others, and 2 for the rest.
    pub fn modesty(&self, source: Option<Source>) -> u8 {
        let rank = |Source { client, connection }| {
            let greedy = self.0.iter().find(|greedy| greedy.number == client)?;
            Some(u8::from(greedy.main_connection != Some(connection)))
        };
        source.and_then(rank).unwrap_or(2)
    }
}
