"""The decorator for Flask views."""

import flask

from kvstore.apps import limit_flask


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
