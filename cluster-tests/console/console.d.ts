// Global types for the JSDoc comments of the console and the agent's status page. `lint` generates the `Api` namespace
// from sdk/openapi.json.

// The REST API

/** Turns `/v1/groups/{group}` into `groups/${string}`, which is the type that `encodePath` gives that path. */
type RoutePath<Route> = Route extends `/v1/${infer Path}` ? RoutePath<Path>
  : Route extends `${infer Head}{${string}}${infer Tail}` ? `${Head}${string}${RoutePath<Tail>}` : Route;

type JoinedPath<Names> = Names extends [infer Head extends string, ...infer Tail]
  ? (Tail extends [] ? Head : `${Head}/${JoinedPath<Tail>}`) : string;

type HttpMethod = 'get' | 'post' | 'put' | 'patch' | 'delete';

type SuccessBody<Operation> = Operation extends { responses: infer Responses }
  ? (Responses[keyof Responses & (200 | 201 | 204)] extends { content: { 'application/json': infer Body } } ? Body : {})
  : never;

/** The routes that `Path` matches in both directions. In one, `groups/${string}` would also match its subpaths. */
type MatchingRoute<Path> = {
  [Route in keyof Api.paths]: [Path, RoutePath<Route>] extends [RoutePath<Route>, Path] ? Route : never;
}[keyof Api.paths];

/** The response to a request. It is `unknown` if the API has no such path. */
type ApiResponse<Method extends HttpMethod, Path> =
  [MatchingRoute<Path>] extends [never] ? unknown : SuccessBody<Api.paths[MatchingRoute<Path>][Method]>;

/** The paths of lists that have pages. */
type PagedPath = {
  [Route in keyof Api.paths]:
    SuccessBody<Api.paths[Route]['get']> extends { next_page_token: string } ? RoutePath<Route> : never;
}[keyof Api.paths];

type QueryParams = Record<string, string | number | boolean | undefined>;
type RequestWithQuery<Method extends HttpMethod> =
  <Path extends string>(path: Path, query?: QueryParams) => Promise<ApiResponse<Method, Path>>;
type RequestWithBody<Method extends HttpMethod> =
  <Path extends string>(path: Path, body: object, revision?: number) => Promise<ApiResponse<Method, Path>>;
type Read = RequestWithQuery<'get'>;

/** An error of a request, a form or a page. */
type Failure = Error & { status?: number; reason?: string; field?: string };

/** The response of /console/gateway. */
type GatewayInfo = { url: string; ca: string | null };

// Elements

type Falsy = false | 0 | '' | null | undefined;
type Child = Node | string | number | Falsy | Child[];
type Action = () => unknown;
type EventOn<Target, Base = Event> = Base & { currentTarget: Target };
type ControlEvent = Event & { target: HTMLInputElement };

interface Attributes<Target> {
  onclick?: (event: EventOn<Target, MouseEvent>) => unknown;
  onkeydown?: (event: EventOn<Target, KeyboardEvent>) => unknown;
  [name: string]: string | number | boolean | null | undefined | ((event: never) => unknown);
}

type CreateElement<Tags> =
  <Tag extends keyof Tags>(tag: Tag & string, properties?: Attributes<Tags[Tag]>, ...children: Child[]) => Tags[Tag];

type View = HTMLDivElement & {
  refresh: () => Promise<void>;
  refreshWith: (read?: Read) => Promise<void>;
  isForbidden?: boolean;
};
type PagedList = View & { restart: Action };
type Column<Row> = [title: string, cell: (row: Row) => Child, kind?: string];
type CsvColumn<Row> = [heading: string, cell: (row: Row) => unknown];
type Badge = [kind: string, text: string];
type Fact = [label: string, value: Child];
type Tab = [label: string, content: () => Child];
type MenuItem = { label: string; onSelect?: Action; href?: string; danger?: boolean };

/** The query parameters of the current page. */
type PageQuery = Record<string, string | undefined>;

// Forms

/** A value is a string, a boolean, a list of strings or a file, depending on the control with that name. */
type FormValues = Record<string, any>;

interface FieldAttributes {
  type?: string;
  value?: string | number;
  options?: (string | string[])[];
  onchange?: (event: ControlEvent) => unknown;
  [name: string]: FieldAttributes['options'] | Attributes<HTMLElement>[string];
}

type FieldElement = HTMLDivElement & { input: HTMLInputElement };
type FieldSpec = [name: string, label: string, hint?: Child, attributes?: FieldAttributes];
type FormField = FieldSpec | Node | string | Falsy;
type FilterSpec = [name: string, label: string, attributes?: FieldAttributes];

// Data that several pages share

type Metadata = Pick<Api.Agent | Api.Customer | Api.Group | Api.Resource, 'display_name' | 'external_id' | 'labels'>;
type AgentInGroup = (Api.Agent | Api.GroupMember) & { group_id: string };
type GroupData = { group: Api.Group; status: Api.GroupStatus; topology: Api.Topology; traffic: Api.GroupTraffic };
/** A resource in the form, which has only a `type` until it is created. */
type ResourceDraft = Pick<Api.Resource, 'type'> & Partial<Api.Resource>;
type TypeSettings = Api.LoginSettings & Api.HttpSettings & Api.FolderSettings & Api.CommandsSettings;
/** A resource's settings are in the field that is named after its type. TCP has none. */
type SettingsByType = Partial<Record<keyof Pick<Api.Resource, Exclude<Api.ResourceType, 'tcp'>> | 'tcp', TypeSettings>>;
type HealthReport = { status?: string; detail?: string; label?: string };
type ChartSeries = { name: string; color: string; values: number[]; current: number };

/** An entry of the "Needs attention" panel. See groups/problems.js. */
interface Problem {
  kind: string;
  title: string;
  detail?: string | false;
  fix?: string;
  links?: string[][];
  count?: number;
  time?: string;
}

/** The responses of the agent's status page, which are not in the OpenAPI document. See the agent's status.rs. */
declare namespace StatusPage {
  type Agent = Record<'id' | 'name' | 'peer_address' | 'status' | 'message' | 'role' | 'version', string> & { weight: number };
  type Problem = Record<'code' | 'severity' | 'message' | 'fix', string> & { resource: string | null };
  type Health = { health: string; message: string };
  type Resource = { name: string; description: string; target: string; agent_health: Record<string, Health> };

  interface Session {
    id: number;
    trace_id: string;
    resource: string;
    caller_name: string;
    caller_address: string;
    start_time: string;
    outcome: string;
    message: string;
    bytes_to_target: number;
    bytes_to_caller: number;
  }

  interface Summary {
    summary: string;
    proxy: string | null;
    egress: { allow: string[]; deny: string[] };
    group: object | null;
    problems: Problem[];
  }

  interface Group {
    group: string;
    agent_id: string;
    gateways: string[];
    gateway_urls: string[];
    gateway_outage: { start_time: string; error: string } | null;
    quorum: boolean;
    leader: string | null;
    revision: number;
    agents: Agent[];
    resources: Resource[];
    total_resources: number;
    active_sessions: Session[];
    recent_sessions: Session[];
    failed_sessions: Session[];
    total_active_sessions: number;
    secrets: string[];
  }

  interface Config {
    revision: number;
    document: string;
    history: { revision: number; author: string; create_time: string; diff: string[] }[];
  }
}

// Additions to the built-in types

interface Array<T> {
  filter(predicate: BooleanConstructor): Exclude<T, Falsy>[];
}

interface Document {
  /** These elements are in index.html. */
  getElementById(id: 'notice' | 'page' | 'toasts' | 'top'): HTMLElement;
}

interface Element {
  /** The event handlers that `el` has set, which `patchChildren` copies. */
  handlers?: Record<string, unknown>;
}
