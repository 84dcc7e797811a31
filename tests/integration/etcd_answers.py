"""Answers of etcd and of the etcd port, in a form that can be compared."""

from kvstore.ports.etcd.api.messages import pb
from kvstore.ports.etcd.api.status import Status
from tests.support.etcd_requests import TTL_S


def answer_of(server, name, request):
    try:
        return comparable(server.call(name, request))
    except Status as status:
        return status.code, status.text


def comparable(response):
    for field in ("cluster_id", "member_id", "raft_term"):
        response.header.ClearField(field)
    if isinstance(response, pb.LeaseTimeToLiveResponse):
        response.keys.sort()
        response.TTL = TTL_S if 0 < response.TTL <= TTL_S else response.TTL
    elif isinstance(response, pb.LeaseLeasesResponse):
        response.leases.sort(key=lambda lease: lease.ID)
    return response
