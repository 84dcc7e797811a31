"""Rate limits in web applications: middlewares, and the decorators and dependencies of frameworks."""
