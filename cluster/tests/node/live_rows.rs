//! A subscriber with a scope notices nothing of the rows outside it.

use cluster::{Access, Identity, Permission, RowFilter, Scope, SubscribeError, Token, TokenHash};

use super::*;

/// Returns the access of a token that reads the rows whose `tag` is `value`.
fn scoped(name: &str, tag: &str, value: &str) -> Access {
    let token = Token {
        permissions: vec![Permission::Read],
        database: Some(DATABASE.into()),
        scope: Some(Arc::new(Scope::new(tag, [value.to_owned()]).unwrap())),
        ..Token::admin(name, TokenHash::from_secret(name), NOW)
    };
    Identity::Token(Arc::new(token)).into()
}

fn all_rows() -> RowFilter {
    RowFilter {
        database: DATABASE.to_owned(),
        ..RowFilter::default()
    }
}

#[tokio::test]
async fn rows_outside_the_scope_are_not_delivered_and_cause_no_gap() {
    let mut options = options(&FaultInjectionFileSystem::new(1));
    options.memory.live_queue_bytes = 8 << 10;
    let node = Cluster::start(options).await.unwrap();
    let table = create_table(&node).await;

    let live = node.live_service();
    let access = scoped("acme", "device_id", "own");
    let mut all = live.subscribe(&access, all_rows()).await.unwrap();
    let filter = RowFilter {
        devices: ["own".to_owned(), "other".to_owned()].into(),
        ..all_rows()
    };
    let mut by_device = live.subscribe(&access, filter).await.unwrap();

    // The first write alone would overflow a queue.
    let many: Vec<(i64, f64)> = (0..10_000).map(|i| (i, 0.0)).collect();
    for write in [
        shard_write(&table, 1, "other", &many),
        shard_write(&table, 2, "own", &[(7, 1.0)]),
    ] {
        node.router().write(SHARD, write).await.unwrap();
    }

    for subscription in [&mut all, &mut by_device] {
        let rows = subscription.next().await.unwrap();
        assert_eq!(rows.batch.rows(), 1);
        assert_eq!(rows.batch.times[0], NOW.0 + 7);
    }
}

#[tokio::test]
async fn tokens_of_one_scope_share_their_limit_of_subscriptions() {
    let mut options = options(&FaultInjectionFileSystem::new(1));
    options.memory.max_live_subscriptions_per_token = 1;
    let node = Cluster::start(options).await.unwrap();
    let subscribe = async |name: &str, value: &str| {
        let access = scoped(name, "customer", value);
        node.live_service().subscribe(&access, all_rows()).await
    };

    let _held = subscribe("first", "acme").await.unwrap();
    assert!(matches!(
        subscribe("second", "acme").await,
        Err(SubscribeError::TooManyForToken { .. })
    ));
    assert!(subscribe("third", "globex").await.is_ok());
}
