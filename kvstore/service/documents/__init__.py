"""Documents: the named JSON values that configure an extension, such as policies and flags."""
