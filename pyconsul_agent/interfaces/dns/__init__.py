"""The DNS interface.

Begin with `plan`. A query goes from `server` to `lookup`, which plans it, fetches rows, makes records with `resolve`
and packs them with `finish`. `reply_cache`, `direct` and `shortcuts` reach the same replies faster.
"""
