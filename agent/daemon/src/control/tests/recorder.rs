//! A mock [`ControlApi`] that records calls and returns configured results.

use std::net::SocketAddr;
use std::sync::Mutex;

use async_trait::async_trait;
use tokio::sync::mpsc;
use weft_api::control::{
    AttachRequest, AttachmentAdd, AttachmentGc, AttachmentKey, AttachmentRef, AttachmentResource,
    AttachmentStatus, AttachmentsGone, ClusterResource, ClusterState, ContainerQuery,
    ContainerResource, DetachRequest, DoctorReport, EndpointCreate, EndpointJoin, EndpointResource,
    EndpointState, EntryCreate, EntryResource, EntryUpdate, EventQuery, EventResource,
    ForgetRequest, InitRequest, IpamPool, JoinRequest, KeyQuery, KeyResource, LeaveRequest,
    ListFilter, MemberCounts, MemberResource, NamedAttachmentAdd, NetworkCreate, NetworkResource,
    PingRequest, PingResource, RotateRequest, SandboxId, Secret, ServiceCreate, ServiceQuery,
    ServiceResource, StatusResource, TableEvent, TableEventKind, TableResource, TableValue,
    TokenResponse, TrafficReport, WatchLine, WatchQuery,
};
use weft_api::{ClusterId, EndpointId, NetworkId, NodeId};

use crate::control::{
    ApiResult, ControlApi, ControlError, Detail, EndpointRef, HeldByEngine, NetworkRef,
};

/// How the recorder responds.
#[derive(Debug, Clone)]
pub(crate) enum Behavior {
    /// Every operation succeeds.
    Succeeding,
    /// Every operation fails with this error.
    Failing(ControlError),
    /// Every operation hangs.
    Stuck,
}

pub(crate) struct Recorder {
    behavior: Behavior,
    calls: Mutex<Vec<String>>,
    /// The sender of the last watch, so that a test can send events.
    pub(crate) watch: Mutex<Option<mpsc::Sender<WatchLine>>>,
}

impl Recorder {
    pub(crate) fn new(behavior: Behavior) -> Self {
        Self { behavior, calls: Mutex::new(Vec::new()), watch: Mutex::new(None) }
    }

    pub(crate) fn take_calls(&self) -> Vec<String> {
        std::mem::take(&mut self.calls.lock().unwrap())
    }

    async fn answer<T: Send>(&self, call: String, value: T) -> ApiResult<T> {
        self.calls.lock().unwrap().push(call);
        match &self.behavior {
            Behavior::Succeeding => Ok(value),
            Behavior::Failing(error) => Err(error.clone()),
            Behavior::Stuck => std::future::pending().await,
        }
    }
}

pub(crate) fn address() -> SocketAddr {
    "192.0.2.1:7950".parse().unwrap()
}

pub(crate) fn cluster() -> ClusterResource {
    ClusterResource {
        id: ClusterId::default(),
        node: NodeId::default(),
        name: "a".to_owned(),
        advertise: address(),
    }
}

pub(crate) fn network() -> NetworkResource {
    NetworkResource {
        name: "blue".to_owned(),
        id: NetworkId::default(),
        driver: "overlay".to_owned(),
        ipam: "weft".to_owned(),
        subnets: Vec::new(),
        options: std::collections::BTreeMap::new(),
        mtu: None,
        internal: false,
        creator: NodeId::default(),
        frozen: false,
        endpoints: Vec::new(),
        detail: None,
    }
}

pub(crate) fn endpoint() -> EndpointResource {
    EndpointResource {
        name: "web".to_owned(),
        id: EndpointId::default(),
        network: "blue".to_owned(),
        network_id: NetworkId::default(),
        state: EndpointState::Created,
        address: None,
        address_ipv6: None,
        mac: None,
        sandbox: None,
        container: None,
        hostnames: Vec::new(),
        added: Vec::new(),
    }
}

pub(crate) fn key() -> AttachmentKey {
    AttachmentKey { container_id: "c1".to_owned(), ifname: "eth0".to_owned() }
}

/// Returns an attachment whose configuration name needs URL encoding.
pub(crate) fn attachment_ref() -> AttachmentRef {
    let (network, configuration) = ("blue".to_owned(), "a&b c".to_owned());
    AttachmentRef { network, configuration, key: key() }
}

fn format_ref(AttachmentRef { network, configuration, key }: &AttachmentRef) -> String {
    format!("{network} `{configuration}` {} {}", key.container_id, key.ifname)
}

pub(crate) fn attachment() -> AttachmentResource {
    AttachmentResource { key: key(), endpoint: endpoint(), faults: Vec::new() }
}

pub(crate) fn entry() -> EntryResource {
    EntryResource {
        table: "names".to_owned(),
        key: "k".to_owned(),
        value: TableValue::from_bytes(&[0xff]),
        owner: NodeId::default(),
        owner_name: None,
        decoded: std::collections::BTreeMap::new(),
    }
}

pub(crate) fn event() -> TableEvent {
    TableEvent {
        event: TableEventKind::Create,
        network: NetworkId::default(),
        table: "names".to_owned(),
        key: "k".to_owned(),
        value: Some(TableValue::Text("v".to_owned())),
        prev: None,
        owner: NodeId::default(),
        decoded: std::collections::BTreeMap::new(),
    }
}

fn status() -> StatusResource {
    StatusResource {
        version: "0".to_owned(),
        node: None,
        name: "a".to_owned(),
        cluster: None,
        state: ClusterState::None,
        advertise: address(),
        uptime_ms: 1,
        members: MemberCounts::default(),
        networks: 0,
        endpoints: 0,
        counters: std::collections::BTreeMap::new(),
    }
}

#[async_trait]
impl ControlApi for Recorder {
    async fn init(&self, request: InitRequest) -> ApiResult<ClusterResource> {
        self.answer(format!("init {:?}", request.default4_prefix), cluster()).await
    }
    async fn join(&self, request: JoinRequest) -> ApiResult<ClusterResource> {
        let call = format!("join {} {:?}", request.token.reveal(), request.seeds);
        self.answer(call, cluster()).await
    }
    async fn leave(&self, request: LeaveRequest) -> ApiResult<()> {
        self.answer(format!("leave {}", request.force), ()).await
    }
    async fn forget(&self, request: ForgetRequest) -> ApiResult<Vec<MemberResource>> {
        self.answer(format!("forget {:?} {}", request.nodes, request.force), Vec::new()).await
    }
    async fn keys(&self) -> ApiResult<Vec<KeyResource>> {
        self.answer("keys".to_owned(), Vec::new()).await
    }
    async fn rotate_key(&self, request: RotateRequest) -> ApiResult<Vec<KeyResource>> {
        self.answer(format!("rotate_key {}", request.force), Vec::new()).await
    }
    async fn retire_key(&self, key: String, query: KeyQuery) -> ApiResult<()> {
        self.answer(format!("retire_key {key} {}", query.force), ()).await
    }
    async fn token(&self) -> ApiResult<TokenResponse> {
        let token = Secret::new("weft1-x".to_owned());
        self.answer("token".to_owned(), TokenResponse { token, seeds: vec![address()] }).await
    }
    async fn members(&self) -> ApiResult<Vec<MemberResource>> {
        self.answer("members".to_owned(), Vec::new()).await
    }
    async fn ping(&self, member: String, request: PingRequest) -> ApiResult<PingResource> {
        let call = format!("ping {member} {:?} {}", request.size, request.explain);
        let ping = PingResource {
            node: NodeId::default(),
            name: member,
            address: address(),
            size: 1450,
            time_us: Some(1),
            problem: None,
            hint: None,
        };
        self.answer(call, ping).await
    }
    async fn status(&self) -> ApiResult<StatusResource> {
        self.answer("status".to_owned(), status()).await
    }
    async fn doctor(&self) -> ApiResult<DoctorReport> {
        self.answer("doctor".to_owned(), DoctorReport::default()).await
    }
    async fn ipam(&self) -> ApiResult<Vec<IpamPool>> {
        self.answer("ipam".to_owned(), Vec::new()).await
    }
    async fn networks(&self, filter: ListFilter) -> ApiResult<Vec<NetworkResource>> {
        let call = format!("networks {:?} {:?}", filter.name, filter.partial_id);
        self.answer(call, vec![network()]).await
    }
    async fn create_network(&self, request: NetworkCreate) -> ApiResult<NetworkResource> {
        self.answer(format!("create_network {}", request.name), network()).await
    }
    async fn network(&self, wanted: NetworkRef, detail: Detail) -> ApiResult<NetworkResource> {
        self.answer(format!("network {wanted} {detail:?}"), network()).await
    }
    async fn delete_network(&self, network: NetworkRef, held: HeldByEngine) -> ApiResult<()> {
        self.answer(format!("delete_network {network} {held:?}"), ()).await
    }
    async fn containers(&self, query: ContainerQuery) -> ApiResult<Vec<ContainerResource>> {
        self.answer(format!("containers {:?} {:?}", query.network, query.name), Vec::new()).await
    }
    async fn services(&self, query: ServiceQuery) -> ApiResult<Vec<ServiceResource>> {
        self.answer(format!("services {:?}", query.network), Vec::new()).await
    }
    async fn create_service(&self, request: ServiceCreate) -> ApiResult<ServiceResource> {
        let ServiceCreate { name, network, port } = request;
        let call = format!("create_service {network} {name} {port:?}");
        let service = ServiceResource {
            name,
            network,
            network_id: NetworkId::from_bytes([1; 16]),
            addresses: Vec::new(),
            port,
            containers: Vec::new(),
        };
        self.answer(call, service).await
    }
    async fn delete_service(&self, network: NetworkRef, service: String) -> ApiResult<()> {
        self.answer(format!("delete_service {network} {service}"), ()).await
    }
    async fn endpoints(
        &self,
        network: Option<NetworkRef>,
        filter: ListFilter,
    ) -> ApiResult<Vec<EndpointResource>> {
        let network = network.map(|network| network.to_string());
        let call = format!("endpoints {network:?} {:?} {:?}", filter.name, filter.partial_id);
        self.answer(call, vec![endpoint()]).await
    }
    async fn create_endpoint(
        &self,
        network: NetworkRef,
        request: EndpointCreate,
    ) -> ApiResult<EndpointResource> {
        self.answer(format!("create_endpoint {network} {:?}", request.name), endpoint()).await
    }
    async fn endpoint(
        &self,
        network: Option<NetworkRef>,
        wanted: EndpointRef,
    ) -> ApiResult<EndpointResource> {
        let network = network.map(|network| network.to_string());
        self.answer(format!("endpoint {network:?} {wanted}"), endpoint()).await
    }
    async fn delete_endpoint(&self, network: NetworkRef, endpoint: EndpointRef) -> ApiResult<()> {
        self.answer(format!("delete_endpoint {network} {endpoint}"), ()).await
    }
    async fn join_sandbox(
        &self,
        network: NetworkRef,
        wanted: EndpointRef,
        request: EndpointJoin,
    ) -> ApiResult<EndpointResource> {
        let call = format!("join_sandbox {network} {wanted} {}", request.netns);
        self.answer(call, endpoint()).await
    }
    async fn leave_sandbox(
        &self,
        network: NetworkRef,
        endpoint: EndpointRef,
        sandbox: Option<SandboxId>,
    ) -> ApiResult<()> {
        let sandbox = sandbox.map(|sandbox| sandbox.to_string());
        self.answer(format!("leave_sandbox {network} {endpoint} {sandbox:?}"), ()).await
    }
    async fn attach(&self, request: AttachRequest) -> ApiResult<EndpointResource> {
        self.answer(format!("attach {} {}", request.network, request.netns), endpoint()).await
    }
    async fn detach(&self, request: DetachRequest) -> ApiResult<()> {
        self.answer(format!("detach {}", request.endpoint), ()).await
    }
    async fn add_attachment(&self, request: AttachmentAdd) -> ApiResult<AttachmentResource> {
        let call = format!("add_attachment {} {}", request.network.name, request.netns);
        self.answer(call, attachment()).await
    }
    async fn add_named_attachment(
        &self,
        request: NamedAttachmentAdd,
    ) -> ApiResult<AttachmentResource> {
        let call = format!("add_named_attachment {:?}", request.names);
        self.answer(call, attachment()).await
    }
    async fn attachments(&self, network: Option<String>) -> ApiResult<Vec<AttachmentResource>> {
        self.answer(format!("attachments {network:?}"), vec![attachment()]).await
    }
    async fn attachment(&self, of: AttachmentRef) -> ApiResult<AttachmentResource> {
        self.answer(format!("attachment {}", format_ref(&of)), attachment()).await
    }
    async fn delete_attachment(&self, of: AttachmentRef) -> ApiResult<()> {
        self.answer(format!("delete_attachment {}", format_ref(&of)), ()).await
    }
    async fn collect_attachments(&self, request: AttachmentGc) -> ApiResult<AttachmentsGone> {
        let call = format!("collect_attachments {} {}", request.network, request.valid.len());
        self.answer(call, AttachmentsGone::default()).await
    }
    async fn attachment_status(&self, network: Option<String>) -> ApiResult<AttachmentStatus> {
        let call = format!("attachment_status {network:?}");
        let reason = String::new();
        let status = AttachmentStatus { ready: true, limited_connectivity: false, reason };
        self.answer(call, status).await
    }
    async fn tables(&self, network: NetworkRef) -> ApiResult<Vec<TableResource>> {
        self.answer(format!("tables {network}"), Vec::new()).await
    }
    async fn entries(&self, network: NetworkRef, table: String) -> ApiResult<Vec<EntryResource>> {
        self.answer(format!("entries {network} {table}"), vec![entry()]).await
    }
    async fn create_entry(
        &self,
        network: NetworkRef,
        table: String,
        request: EntryCreate,
    ) -> ApiResult<EntryResource> {
        let call = format!("create_entry {network} {table} {} {:?}", request.key, request.value);
        self.answer(call, entry()).await
    }
    async fn entry(
        &self,
        network: NetworkRef,
        table: String,
        key: String,
    ) -> ApiResult<EntryResource> {
        self.answer(format!("entry {network} {table} {key}"), entry()).await
    }
    async fn update_entry(
        &self,
        network: NetworkRef,
        table: String,
        key: String,
        request: EntryUpdate,
    ) -> ApiResult<EntryResource> {
        let call = format!("update_entry {network} {table} {key} {:?}", request.value);
        self.answer(call, entry()).await
    }
    async fn delete_entry(&self, network: NetworkRef, table: String, key: String) -> ApiResult<()> {
        self.answer(format!("delete_entry {network} {table} {key}"), ()).await
    }
    async fn traffic(&self) -> ApiResult<TrafficReport> {
        self.answer("traffic".to_owned(), TrafficReport::default()).await
    }
    async fn events(&self, query: EventQuery) -> ApiResult<Vec<EventResource>> {
        self.answer(format!("events {} {:?}", query.since_ms, query.network), Vec::new()).await
    }
    async fn follow_events(
        &self,
        query: EventQuery,
    ) -> ApiResult<mpsc::Receiver<WatchLine<EventResource>>> {
        let (_, receiver) = mpsc::channel(1);
        self.answer(format!("follow_events {} {:?}", query.since_ms, query.network), receiver).await
    }
    async fn watch(
        &self,
        network: NetworkRef,
        query: WatchQuery,
    ) -> ApiResult<mpsc::Receiver<WatchLine>> {
        let (sender, receiver) = mpsc::channel(4);
        *self.watch.lock().unwrap() = Some(sender);
        self.answer(format!("watch {network} {:?}", query.table), receiver).await
    }
}
