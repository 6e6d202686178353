//! How a node that does not lead the metadata group knows its state: it asks a member for what is newer, again and again.
//!
//! A member that is told by the group's log does so too, for it may have been let go and nobody tells it. Any storage node may be
//! asked, so that the few members need not answer everybody: it answers as soon as there is something newer, or after a while
//! that there is not, and how long ago the group's leader said so. One that does not answer, or does not know for too
//! long (two that follow each other would never hear anything), is left for the next. What this node shows is thereby a little old at times, never wrong: who needs what was decided
//! before now asks the leader first (`Metadata::refresh`).
//!
//! The leader listens too, now and then: members that were given up may have come back together, and lead each other. Nobody of the
//! living asks them, and they hear from those what has become of them.

use std::sync::Arc;
use std::time::Duration;

use model::NodeId;

use super::news::News;
use super::{Metadata, Published, recover};
use crate::Error;
use crate::directory::blocking::blocking;
use crate::nodes::{NodeInfo, NodeState};
use crate::peer::{Lane, Peers};

/// How long a member may wait for something newer before it answers that there is nothing.
pub(crate) const PATIENCE: Duration = Duration::from_secs(5);
/// After all were asked in vain.
const TRY_AGAIN: Duration = Duration::from_millis(100);
/// What the leader said so long ago is not passed on.
pub(super) const TOO_OLD: Duration = Duration::from_secs(15);

impl Metadata {
    /// Whether this node has lately heard what the leader says, from whomever.
    pub(crate) fn has_fresh_news(&self) -> bool {
        self.published.fresh.lock().is_some_and(|fresh| fresh.elapsed() < TOO_OLD)
    }

    /// The nodes that may be members, the likeliest first: the storage nodes that were not given up. While this node knows of none, or has
    /// heard nothing since its start, also everybody else whom it has met: those that it knows from before may all have been replaced.
    pub(super) fn may_know(&self, peers: &Peers) -> Vec<NodeId> {
        let state = self.state();
        let mut storage: Vec<&NodeInfo> = state.nodes.values().filter(|n| n.roles.storage && !n.given_up && n.id != peers.me()).collect();
        storage.sort_by_key(|n| n.state == NodeState::Gone);
        let mut may: Vec<NodeId> = storage.iter().map(|n| n.id).collect();
        let has_heard = self.leads() || self.published.fresh.lock().is_some();
        if may.is_empty() || !has_heard {
            let mut others = peers.known();
            others.retain(|node| !may.contains(node) && !state.has_given_up(*node));
            may.extend(others);
        }
        may
    }
}

/// Follows the group's state until the runtime ends, while this node does not lead.
pub(crate) async fn follow(metadata: Arc<Metadata>, published: Arc<Published>, peers: Arc<Peers>) {
    // Not everybody begins with the same one.
    let mut turn = peers.me().0 as usize;
    loop {
        let leads = metadata.leads();
        if leads {
            tokio::time::sleep(PATIENCE).await;
        }
        let members = metadata.may_know(&peers);
        if members.is_empty() {
            tokio::time::sleep(TRY_AGAIN).await;
            continue;
        }
        let member = members[turn % members.len()];
        if leads {
            // Another one each time: some may be in the same position.
            turn = turn.wrapping_add(1);
            if let Some(shown) = recover::shown_by(&peers, member, published.next()).await {
                published.publish(Arc::new(shown.state.taken_up()), shown.next);
            }
            continue;
        }
        let path = format!("/peer/v1/metadata/after/{}?commands", published.next());
        let asked = tokio::time::timeout(PATIENCE * 2, peers.call(member, Lane::Asks, &path, "")).await;
        let news = match asked {
            // It may be the whole state.
            Ok(Ok(answer)) => blocking(move || Ok(serde_json::from_slice::<News>(&answer))).await,
            Ok(Err(error)) => Err(error),
            Err(_) => Err(Error::PeerFailed { node: member.to_string(), why: "no answer in time".to_owned() }),
        };
        match news {
            Ok(Ok(news)) => published.hear(news),
            failed => {
                if let Ok(Err(error)) = failed {
                    tracing::warn!(%member, %error, "a storage node told something of the metadata that this program does not understand");
                }
                turn = turn.wrapping_add(1);
                if turn.is_multiple_of(members.len()) {
                    tokio::time::sleep(TRY_AGAIN).await;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use model::ColumnType;
    use model::schema::NewColumn;
    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};
    use tokio::runtime::Handle;

    use super::*;
    use crate::metadata::State;
    use crate::metadata::command::Command;
    use crate::metadata::news::Listener;
    use crate::peer::PeerSecurity;
    use crate::peer::client::Runtimes;
    use crate::shard_map::ShardMap;

    /// A node that follows, and what it shows was the newest so long ago.
    fn follower(age: Duration) -> (Arc<Published>, Arc<Metadata>) {
        let published = Arc::new(Published::default());
        published.publish(Arc::default(), 1);
        *published.fresh.lock() = Instant::now().checked_sub(age);
        (published.clone(), Metadata::new(None, None, Handle::current(), published))
    }

    async fn ask(tells: &Metadata, after: u64, listener: Listener) -> crate::Result<News> {
        let text = tells.news_for_peer(after, listener).await?.concat();
        Ok(serde_json::from_slice(&text).expect("it is understood"))
    }

    #[tokio::test]
    async fn nodes_that_hear_only_of_each_other_do_not_take_their_news_for_fresh() {
        let age = TOO_OLD / 2;
        let circle = [age, age, age].map(follower);
        for turn in 0..9 {
            let ((hears, _), (_, tells)) = (&circle[turn % 3], &circle[(turn + 1) % 3]);
            hears.hear(ask(tells, 0, Listener::Current).await.expect("it is not too old yet"));
            assert!(hears.fresh.lock().is_some_and(|fresh| fresh.elapsed() >= age), "turn {turn}");
        }
        let (_, tells) = follower(TOO_OLD);
        assert!(ask(&tells, 0, Listener::Current).await.is_err(), "it would go round for ever");
    }

    /// The storage nodes that it knows from before it was stopped were all replaced meanwhile.
    #[tokio::test]
    async fn a_node_that_has_heard_nothing_since_its_start_asks_everybody_whom_it_has_met() {
        let (published, metadata) = follower(Duration::ZERO);
        let peers = Peers::new(NodeId(1), PeerSecurity::default(), Runtimes::here());
        let before = NodeInfo { rpc: "n7:2559".to_owned(), ..NodeInfo::numbered(7) };
        peers.found_at(before.id, &before.rpc);
        peers.found_at(NodeId(3), "n3:2559");
        let mut state = State::default();
        state.apply(&Command::Register(before));
        published.publish(Arc::new(state), 2);
        assert_eq!(metadata.may_know(&peers), [NodeId(7)]);
        *published.fresh.lock() = None;
        assert_eq!(metadata.may_know(&peers), [NodeId(7), NodeId(3)]);
    }

    /// Something that may be decided, often about what is there already.
    fn any_command(rng: &mut StdRng) -> Command {
        let name = |rng: &mut StdRng, what: &str| -> Arc<str> { format!("{what}{}", rng.random_range(0..4)).into() };
        let database = name(rng, "d");
        match rng.random_range(0..8) {
            0 => Command::CreateDatabase { name: database, routing_tag: None, retention_ns: None },
            1 => Command::DropDatabase { name: database, asked: rng.random() },
            2 => Command::DropTable { database, table: name(rng, "t"), asked: rng.random() },
            3 => Command::SetRetention { database, retention_ns: Some(rng.random_range(1..9)) },
            4 => Command::Found { cluster: 7, shards: ShardMap::even(3), replication: 1, nodes: Vec::new() },
            _ => {
                let types = [None, Some(ColumnType::F64), Some(ColumnType::I64)];
                let columns = (0..3).map(|_| NewColumn { name: name(rng, "c"), field: types[rng.random_range(0..3)] }).collect();
                Command::AddColumns { database, tables: vec![(name(rng, "t"), columns)], all_or_none: rng.random() }
            }
        }
    }

    /// One follower hears of a member, another of the first; a third has an older program.
    #[tokio::test]
    async fn what_was_decided_leads_followers_to_the_same_state_as_the_whole_of_it() {
        for seed in 0..20 {
            let mut rng = StdRng::seed_from_u64(seed);
            let [(member, tells), (first, tells_on), (second, _), (older, _)] = [Duration::ZERO; 4].map(follower);
            let mut state = State::default();
            for index in 1..200 {
                // Some entries decide nothing.
                let commands: Vec<Command> = (0..rng.random_range(0..3)).map(|_| any_command(&mut rng)).collect();
                commands.iter().for_each(|command| drop(state.apply(command)));
                member.publish_entry(Arc::new(state.clone()), index, &commands);
                for (hears, tells, listener) in
                    [(&first, &tells, Listener::Current), (&second, &tells_on, Listener::Current), (&older, &tells, Listener::Older)]
                {
                    if hears.next() == tells.published.next() || rng.random_bool(0.7) {
                        continue;
                    }
                    let news = ask(tells, hears.next(), listener).await.unwrap();
                    assert_eq!(news.shown.is_some(), listener == Listener::Older, "seed {seed}");
                    hears.hear(news);
                    assert_eq!(hears.next(), tells.published.next());
                    assert_eq!(**hears.state.load(), **tells.state(), "seed {seed}, entry {index}");
                }
            }
        }
    }

    #[tokio::test]
    async fn a_follower_that_lacks_more_than_is_at_hand_gets_the_whole_state() {
        let [(member, tells), (hears, _)] = [Duration::ZERO; 2].map(follower);
        let mut state = State::default();
        state.apply(&Command::CreateDatabase { name: "d".into(), routing_tag: None, retention_ns: None });
        member.publish_entry(Arc::new(state.clone()), 1, &[]);
        let mut index = 2;
        while member.decided_from(2).is_some() {
            let columns = (0..400).map(|i| NewColumn { name: format!("{i:0250}").into(), field: None }).collect();
            let tables = vec![(format!("t{index}").into(), columns)];
            let command = Command::AddColumns { database: "d".into(), tables, all_or_none: true };
            state.apply(&command);
            member.publish_entry(Arc::new(state.clone()), index, &[command]);
            index += 1;
        }
        // All that may have taken long.
        let refresh = || *member.fresh.lock() = Some(Instant::now());
        refresh();
        let news = ask(&tells, hears.next(), Listener::Current).await.unwrap();
        assert!(news.shown.is_some() && news.decided.is_none());
        hears.hear(news);
        assert_eq!((hears.next(), &**hears.state.load()), (index, &state));
        // What comes next is told by itself again, by this one too.
        member.publish_entry(Arc::new(state), index, &[]);
        refresh();
        assert!(ask(&tells, index, Listener::Current).await.unwrap().shown.is_none());
        assert!(hears.decided_from(index).is_some() && hears.decided_from(index - 1).is_none());
    }
}
