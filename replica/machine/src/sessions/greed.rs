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

        let mut greedy = Vec::new();
        for of_client in holdings.chunk_by(|(one, _), (other, _)| one.client == other.client) {
            let held = sum(of_client);
            if held <= limit / 2 {
                continue;
            }
            let mut by_connection = of_client.chunk_by(|(one, _), (other, _)| one == other);
            let of_main_connection = by_connection.find(|of_connection| sum(of_connection) > held / 2);
            let main_connection = of_main_connection.map(|sessions| sessions[0].0.connection);
            let (source, _) = of_client[0];
            greedy.push(Client { number: source.client, main_connection });
        }
        Greedy(greedy)
    }

    /// Ranks a source: 0 for the main connection of a greedy client, 1 for its others, and 2 for the rest. The lowest
    /// rank is evicted first.
    pub fn eviction_rank(&self, source: Option<Source>) -> u8 {
        let Some(Source { client, connection }) = source else { return 2 };
        match self.0.iter().find(|greedy| greedy.number == client) {
            Some(greedy) if greedy.main_connection == Some(connection) => 0,
            Some(_) => 1,
            None => 2,
        }
    }
}
