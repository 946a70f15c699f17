# Caches a value for an hour and updates the session.
class VisitsController < ApplicationController
  def index
    greeting = Rails.cache.fetch("greeting", expires_in: 1.hour) { "Visit" }
    session[:visits] = session.fetch(:visits, 0) + 1
    render plain: "#{greeting} #{session[:visits]}\n"
  end
end
