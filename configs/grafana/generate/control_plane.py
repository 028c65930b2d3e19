"""Control plane dashboard: leader, replication and managed resources."""

from measures import DAYS, EXPIRY, EXPIRY_COLORS, days_until
from parts import (
    CRITICAL,
    ENDED,
    HEALTHY,
    STARTING,
    STOPPING,
    UPDATING,
    WARNING,
    Column,
    Query,
    build_dashboard,
    graph,
    increase,
    stat,
    table,
    variable,
)

MEMBER = '{instance=~"$member"}'
PREFIX = "mosec_control_plane_"
# Six figures fill the first row.
FIGURE_WIDTH = 4
# The same numbers as in the alert MosecQuorumAtRisk.
VOTERS = f"(max({PREFIX}voters) or max({PREFIX}members))"
VOTERS_UP = f'sum(up{{job="mosec-control-plane"}} unless on (job, instance) {PREFIX}voter == 0)'


def reported_by_leader(metric: str, by: str) -> str:
    """Returns the value that the leader reports. Other members report 0 or nothing."""
    return f"max by ({by}) ({PREFIX}{metric})"


def dashboard():
    return build_dashboard(
        "control-plane",
        "mosec / Control plane",
        "Does the control plane have a leader? Are its members in sync? What does it manage?",
        [variable("member", "label_values(mosec_control_plane_term, instance)", "Member")],
        {
            "": NOW,
            "Leader and identities": LEADER,
            "Log and store": LOG,
            "Managed resources": MANAGED,
        },
    )


NOW = [
    stat(
        "Current leader",
        "The member that is the leader.",
        "none",
        f"{PREFIX}leader == 1",
        name="{{instance}}",
        width=FIGURE_WIDTH,
    ),
    stat(
        "Members up",
        "Members that Prometheus can scrape. A majority must be up.",
        "none",
        'sum(up{job="mosec-control-plane"})',
        width=FIGURE_WIDTH,
    ),
    stat(
        "Members",
        "Members of the control plane, including those that are down.",
        "none",
        f"max({PREFIX}members)",
        width=FIGURE_WIDTH,
    ),
    stat(
        "May fail",
        "Number of additional members that can fail before there is no majority.",
        "none",
        f"{VOTERS_UP} - floor({VOTERS} / 2) - 1",
        thresholds={float("-inf"): CRITICAL, 0: WARNING, 1: HEALTHY},
        width=FIGURE_WIDTH,
    ),
    stat(
        "Contact losses",
        "Number of times within the last hour that a node was unreachable for three seconds. Short interruptions have"
        " no consequences.",
        "none",
        f"sum(increase({PREFIX}leases_lost_total[1h]))",
        thresholds={1: WARNING},
        width=FIGURE_WIDTH,
        decimals=0,
    ),
    stat(
        "Next expiry",
        "Time until the first certificate of any process expires. Certificates are renewed when a third of their"
        " lifetime is left.",
        DAYS,
        days_until("min(mosec_certificate_expiry_timestamp_seconds)"),
        decimals=0,
        thresholds=EXPIRY_COLORS,
        width=FIGURE_WIDTH,
    ),
]

LEADER = [
    graph(
        "Leader history",
        "The member that was the leader at each time.",
        "none",
        Query(f"{PREFIX}leader{MEMBER}", "{{instance}}"),
        stacked=True,
        decimals=0,
    ),
    graph(
        "Members without a leader",
        "Members that have no recent contact with a leader.",
        "none",
        Query(f"1 - {PREFIX}leader_known{MEMBER}", "{{instance}}"),
        stacked=True,
        decimals=0,
    ),
    table(
        "Identities",
        "Certificates of processes, users and the authority, and API keys, with the next to expire first.",
        {"name": "Name", "role": "Role"},
        [Column("Expires in", days_until(f"min by (name, role) ({EXPIRY})"), DAYS, EXPIRY_COLORS, decimals=0)],
        ascending=True,
    ),
]

LOG = [
    graph(
        "Entries not replicated",
        "Log entries of the leader that a member does not have yet.",
        "none",
        Query(reported_by_leader("replication_lag_entries", "member"), "member {{member}}"),
        thresholds={1000: CRITICAL},
    ),
    graph(
        "Entries since the snapshot",
        "Log entries that a member must read when it starts. Each snapshot resets the number.",
        "none",
        Query(f"{PREFIX}last_applied_index{MEMBER} - {PREFIX}snapshot_index", "{{instance}}"),
    ),
    graph(
        "Store",
        "Size of each member's log store on disk.",
        "bytes",
        Query(f"{PREFIX}store_bytes{MEMBER}", "{{instance}}"),
    ),
]

MANAGED = [
    graph(
        "Nodes",
        "Nodes by state. Suspect nodes are unreachable. Nodes that are down have been unreachable for too long, and"
        " their replicas were moved.",
        "none",
        Query(reported_by_leader("nodes", "state"), "{{state}}"),
        stacked=True,
        decimals=0,
        colors={"up": HEALTHY, "suspect": WARNING, "down": CRITICAL},
    ),
    graph(
        "Replicas",
        "Replicas by state.",
        "none",
        Query(reported_by_leader("replicas", "state"), "{{state}}"),
        stacked=True,
        decimals=0,
        colors={
            "ready": HEALTHY,
            "placed": UPDATING,
            "starting": STARTING,
            "draining": STOPPING,
            "replacing": STOPPING,
            "unknown": WARNING,
            "unplaced": WARNING,
            "overdue": CRITICAL,
            "back-off": CRITICAL,
        },
    ),
    graph(
        "Rollouts finished",
        "Rollouts that finished within the last hour, by outcome.",
        "none",
        Query(increase(f"{PREFIX}rollouts_finished_total", "outcome", "", "1h"), "{{outcome}}"),
        stacked=True,
        decimals=0,
        colors={"promoted": HEALTHY, "superseded": WARNING, "deleted": ENDED, "reverted": CRITICAL},
    ),
]
