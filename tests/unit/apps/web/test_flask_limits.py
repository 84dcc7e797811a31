"""The decorator for Flask views."""

from types import SimpleNamespace

import flask
import flask_login
import pytest

from kvstore.apps import Limiter, LimitWSGI, limit_flask
from kvstore.client import Client
from tests.support.live_cluster import LiveCluster
from tests.support.processes import until


def client_of(view, **options):
    app = flask.Flask(__name__)
    app.before_request(lambda: setattr(flask.g, "user", flask.request.headers.get("Session")))
    app.get("/<name>")(limit_flask("1/hour", user=lambda request: flask.g.user, **options)(view))
    return app.test_client()


def test_the_user_that_the_application_found_is_counted():
    async def view(name):
        return name

    client = client_of(view)
    answers = [client.get("/x", headers={"Session": user}) for user in ("ann", "bob", "ann")]
    assert [each.status_code for each in answers] == [200, 200, 429]
    assert (answers[0].text, answers[2].json["violated-policies"]) == ("x", ["local"])
    assert len(answers[2].headers.getlist("Retry-After")) == 1


def test_errors_of_the_view_and_an_own_refusal_carry_the_headers():
    client = client_of(
        lambda name: flask.abort(404), on_refused=lambda request, verdict: ({"at": request.path}, 429)
    )
    missing, refused = client.get("/x"), client.get("/x")
    assert (missing.status_code, "RateLimit" in missing.headers) == (404, True)
    assert (refused.status_code, refused.json, "Retry-After" in refused.headers) == (429, {"at": "/x"}, True)


def test_an_own_refusal_without_a_status_is_a_429():
    client = client_of(lambda name: name, on_refused=lambda request, verdict: {"error": "slow"})
    assert [client.get("/x").status_code for _ in range(2)] == [200, 429]


def test_the_user_of_flask_login_is_the_default():
    class User(flask_login.UserMixin):
        def __init__(self, name):
            self.id = name

    app = flask.Flask(__name__)
    flask_login.LoginManager(app).request_loader(
        lambda request: User(request.args["u"]) if request.args else None
    )
    app.get("/")(limit_flask("1/hour")(lambda: "hello"))
    answers = [app.test_client().get(target) for target in ("/?u=ann", "/?u=bob", "/", "/?u=ann")]
    assert [each.status_code for each in answers] == [200, 200, 200, 429]


@pytest.mark.parametrize("name", [None, ""])
def test_a_user_of_flask_login_without_a_name_is_counted_by_its_id(name):
    def user_of(request):
        return SimpleNamespace(id=request.args["u"], is_authenticated=True, get_id=lambda: name)

    app = flask.Flask(__name__)
    flask_login.LoginManager(app).request_loader(user_of)
    app.get("/")(limit_flask("1/hour")(lambda: "hello"))
    assert [app.test_client().get(f"/?u={each}").status_code for each in (1, 2, 1)] == [200, 200, 429]


def test_what_a_policy_of_the_endpoint_needs_and_cannot_get_is_logged_once(caplog):
    with LiveCluster(1) as cluster, Client(*cluster.endpoints) as kv:
        policy = {"by": "user", "endpoints": ["/a"], "rate": "1/hour", "rates": {"tier:gold": 9, "user:b": 9}}
        cluster.put_policy("api", policy)
        limiter, app = Limiter(kv), flask.Flask(__name__)
        until(lambda: limiter.check() and limiter._rules())
        app.get("/<name>")(limit_flask(limiter)(lambda name: name))
        app.test_client().get("/b")
        assert "needs" not in caplog.text
        for _ in range(2):
            app.test_client().get("/a")
    assert [caplog.text.count(f"api needs the {each}") for each in ("user", "tier", "key")] == [1, 1, 0]


def test_without_a_user_function_policies_by_user_count_addresses(caplog):
    def statuses(path, *senders, **options):
        app = flask.Flask(__name__)
        if path == "/anonymous":
            flask_login.LoginManager(app).request_loader(lambda request: None)
        if path != "/all":
            app.get(path)(limit_flask(limiter, **options)(lambda: "hello"))
        else:
            app.get(path)(lambda: "hello")
            app.wsgi_app = LimitWSGI(app.wsgi_app, limiter, **options)
        environs = [{"REMOTE_ADDR": peer, "HTTP_X_FORWARDED_FOR": hops} for peer, hops in senders]
        return [app.test_client().get(path, environ_base=each).status_code for each in environs]

    direct = [(f"192.0.2.{n}", "") for n in (1, 2, 1)]
    proxied = [("10.0.0.1", f"192.0.2.{n}") for n in (3, 4, 3)]
    with LiveCluster(1) as cluster, Client(*cluster.endpoints) as kv:
        cluster.put_policy("api", {"by": ["user", "endpoint"], "rate": "1/hour"})
        limiter = Limiter(kv)
        until(lambda: limiter.check() and limiter._rules())
        assert statuses("/all", *direct) == statuses("/view", *direct) == [200, 200, 429]
        assert statuses("/anonymous", *direct) == [200, 200, 429]
        assert statuses("/all", *proxied, trusted_proxies=["10.0.0.0/8"]) == [200, 200, 429]
        assert "needs" not in caplog.text
        assert statuses("/all", *proxied) == [200, 429, 429]
        assert caplog.text.count("behind the proxy at 10.0.0.1 share one limit") == 1
        assert statuses("/all", *direct, user=None) == [200] * 3


def test_a_request_is_examined_for_a_proxy_once_and_not_for_each_policy(monkeypatch):
    asked, app = [], flask.Flask(__name__)
    monkeypatch.setattr("kvstore.apps.web.request_limiter.is_proxy", lambda *given: asked.append(given))
    with LiveCluster(1) as cluster, Client(*cluster.endpoints) as kv:
        for name in "abc":
            cluster.put_policy(name, {"by": "user", "rate": "9/hour"})
        limiter = Limiter(kv)
        until(lambda: limiter.check() and len(limiter._rules()) == 3)
        app.get("/")(limit_flask(limiter)(lambda: "hello"))
        assert (app.test_client().get("/").status_code, len(asked)) == (200, 1)


def test_a_limit_above_the_route_fails_but_a_view_may_be_routed_with_and_without_one():
    app = flask.Flask(__name__)
    app.testing = True

    @limit_flask("1/hour")
    @app.post("/login")
    def login():
        return "welcome"

    def hello():
        return "hello"

    app.add_url_rule("/free", "free", hello)
    app.add_url_rule("/limited", "limited", limit_flask("1/hour")(hello))
    with pytest.raises(RuntimeError, match="put limit_flask below"):
        app.test_client().post("/login")
    paths = ("/free", "/limited") * 2
    assert [app.test_client().get(path).status_code for path in paths] == [200, 200, 200, 429]


@pytest.mark.parametrize("rates", [(2, 50, 60), (50, 2, 60), (50, 60, 2)])
def test_stacked_limits_report_the_tightest(rates):
    first, second, third = (f"{each}/hour" for each in rates)
    app = flask.Flask(__name__)
    app.get("/")(limit_flask(second)(limit_flask(third)(lambda: "hello")))
    app.wsgi_app = LimitWSGI(app.wsgi_app, first)
    answers = [app.test_client().get("/") for _ in range(3)]
    assert [each.headers.getlist("RateLimit-Policy") for each in answers] == [['"local";q=2;w=3600']] * 3
    assert answers[0].headers.getlist("RateLimit") == ['"local";r=1;t=3600']
