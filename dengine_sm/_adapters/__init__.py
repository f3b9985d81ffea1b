"""What stands between a user's class and the node: its kind, its methods and its rejections."""
