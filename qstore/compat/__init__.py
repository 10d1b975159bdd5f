"""The private and undocumented names of other packages that qstore uses, with one module for each package.

Even a patch release can remove such a name. qstore then does without an improvement where that is safe. Otherwise it
refuses the one feature, with an error that names the package and its version. It never harms the application's own
connections. `tests/compat/` shows what happens without each name.

Importing one of these modules imports no optional package.
"""
