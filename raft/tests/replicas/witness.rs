//! What a witness may do, with real certificates. The simulation tests its part in elections.

use hyper::StatusCode;
use kontiki_raft::{LEVEL, Limits, ManageError, Operation, Refusal, StartError, Survivor, resident, verify};
use kontiki_storage::Encryption;

use crate::certificates::{ask, connect};
use crate::common::{Cluster, put, soon, until};

async fn join(cluster: &mut Cluster, name: &str) -> Result<usize, ManageError> {
    let tls = cluster.ca.witness(name);
    let with = |config: &mut kontiki_raft::Config| {
        config.tls = Some(tls);
        *config = config.clone().for_witness();
    };
    cluster.join_as(name, with).await
}

#[tokio::test(flavor = "multi_thread")]
async fn witness_votes_but_neither_leads_nor_becomes_a_replica() {
    let mut cluster = Cluster::start(Limits::default()).await;
    let leader = cluster.leader().await;
    let replica = cluster.nodes[leader].replica();
    let witness = join(&mut cluster, "w").await.unwrap();
    replica.manage(Operation::Promote { name: "w".into() }, soon()).await.unwrap();
    assert_eq!(join(&mut cluster, "w2").await, Err(ManageError::Refused(Refusal::SecondWitness("w".into()))));
    let lead = replica.manage(Operation::Lead { name: Some("w".into()) }, soon()).await;
    assert_eq!(lead, Err(ManageError::Refused(Refusal::Witness("w".into()))));
    for follower in (0..3).filter(|node| *node != leader) {
        cluster.remove(leader, &cluster.nodes[follower].config.name).await.unwrap();
    }
    let last = cluster.remove(leader, replica.name()).await;
    assert_eq!(last, Err(ManageError::Refused(Refusal::LastReplica(replica.name().into()))));
    replica.propose(put("a/1", "x"), soon()).await.unwrap();
    let member = cluster.nodes[witness].replica();
    until("the witness has the entry", || member.store().applied() == replica.store().applied()).await;
    assert!(member.status().is_witness() && member.store().stats().tables.is_empty());

    drop(member);
    let (dir, clear) = (cluster.path(witness), Encryption::default());
    let node = &mut cluster.nodes[witness];
    node.stop().await;
    assert!(resident(&dir).unwrap().unwrap().is_witness);
    assert_eq!(verify(&dir, &clear).unwrap().defects, Vec::<String>::new());
    assert!(Survivor::read(&dir, &clear).is_err_and(|error| error.to_string().contains("has no objects")));
    node.config.is_witness = false;
    assert!(matches!(node.try_start().await, Err(StartError::Tls(_))));
    node.config.tls = Some(cluster.ca.member("w"));
    assert!(node.try_start().await.is_err_and(|error| error.to_string().contains("start it with --witness")));
}

#[tokio::test(flavor = "multi_thread")]
async fn certificate_of_a_witness_yields_no_records() {
    let cluster = Cluster::start(Limits::default()).await;
    let leader = &cluster.nodes[cluster.leader().await];
    let (replica, address, incarnation) = (leader.replica(), leader.config.peer_listen.unwrap(), rand::random());
    let add = Operation::AddWitness { name: "w".into(), address: "127.0.0.1:1".into(), incarnation };
    replica.manage(add, soon()).await.unwrap();
    let id = replica.members().into_iter().find(|info| info.is_witness()).unwrap().id;
    let hello = |id, name| (replica.cluster(), id, name, incarnation, LEVEL, ("", "", ""));

    for (tls, id, name) in
        [(cluster.ca.witness(replica.name()), replica.id(), replica.name()), (cluster.ca.member("w"), id, "w")]
    {
        let mut impostor = connect(address, &tls, true).await.unwrap();
        assert_eq!(ask(&mut impostor, "/hello", &hello(id, name)).await, Ok(StatusCode::FORBIDDEN), "{name}");
    }
    let mut witness = connect(address, &cluster.ca.witness("w"), true).await.unwrap();
    assert_eq!(ask(&mut witness, "/hello", &hello(id, "w")).await, Ok(StatusCode::OK));
    assert_eq!(ask(&mut witness, "/can-lead", &()).await, Ok(StatusCode::OK));
    for path in ["/propose", "/snapshot", "/snapshot-basis", "/status", "/witness", "/dismiss"] {
        assert_eq!(ask(&mut witness, path, &()).await, Ok(StatusCode::FORBIDDEN), "{path}");
    }
    let move_to = |id| Operation::Move { id, address: "127.0.0.1:2".into() };
    for operation in
        [Operation::Promote { name: "w".into() }, Operation::Remove { name: "n1".into() }, move_to(replica.id())]
    {
        assert_eq!(ask(&mut witness, "/manage", &operation).await, Ok(StatusCode::FORBIDDEN), "{operation:?}");
    }
    assert_eq!(ask(&mut witness, "/manage", &move_to(id)).await, Ok(StatusCode::OK));
}
